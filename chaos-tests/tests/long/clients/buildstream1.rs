//! BuildStream 1 against a cluster of three real nodes in three zones.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        support::{ask, says},
    },
    workloads::buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
};

/// A trial starts a cluster and runs `bst` some six times.
const LIMIT: Duration = Duration::from_secs(600);

/// Also protects browsing and pinning by name: the URN differs from that of BuildStream 2.
#[test]
fn artifacts_pushed_to_one_node_are_pulled_from_another() {
    Trial::run("bst1", LIMIT, |trial| {
        let bst = BuildStream::install(trial, Release::One)?;
        trial.step("project of seed 1001");
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::One, SourceKind::Local, 1001)?;
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let [one, two, three] = [0, 1, 2].map(|node| fleet.node(node).client.clone());

        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(&one))?;
        builder.build(&project, "app.bst")?.insist("Push", 3, 0)?;
        let built = builder.checkout(&project, "app.bst")?;

        let reader = Machine::new(trial, &bst, "reader", &Remotes::artifacts(&three))?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)?;

        says(&ask(&fleet, 1, &["ref", "files", "app.bst"])?, "out/sums")?;
        says(&ask(&fleet, 1, &["ref", "log", "app.bst"])?, "sha256sum")?;

        project.change()?;
        reader.build(&project, "src.bst")?.insist("Push", 1, 0)?;
        let changed = reader.checkout(&project, "src.bst")?;
        says(&ask(&fleet, 1, &["ref", "diff", "src.bst"])?, "src/changed")?;
        let third = Machine::new(trial, &bst, "third", &Remotes::artifacts(&two))?;
        third.pull(&project, "src.bst", Deps::None)?;
        tree::same(&changed, &third.checkout(&project, "src.bst")?)?;

        reader.build(&project, "app.bst")?.insist("Push", 1, 0)?;
        let explained = ask(&fleet, 1, &["ref", "diff", "app.bst"])?;
        says(&explained, "First cause: src.bst")?;
        // The two artifacts have a strong key each, and their shared weak key is not pinned.
        let pinned = ask(&fleet, 1, &["ref", "pin", "--element", "app.bst"])?;
        says(&pinned, "2 refs are pinned")?;
        says(&fleet.get(1, "/ui/find?q=app.bst")?.1, "./element?")
    });
}
