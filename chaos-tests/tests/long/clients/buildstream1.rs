//! BuildStream 1 against real nodes.

use std::time::Duration;

use anyhow::Result;
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        last_release, program,
        support::{ensure_contains, one_node, run_weir, weir_fails},
    },
    workloads::buildstream::{
        ArtifactServer, BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind,
    },
};

/// Timeout of a trial, which starts a cluster and runs `bst` about six times.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Extra time for building the last release, if it is not built yet.
const RELEASE_BUILD_TIMEOUT: Duration = Duration::from_secs(1_800);

/// Also covers browsing and pinning by name, because the URN differs from that of BuildStream 2.
#[test]
fn artifacts_pushed_to_one_node_are_pulled_from_another() {
    Trial::run("bst1", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::One)?;
        trial.step("project of seed 1001");
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::One, SourceKind::Local, 1001)?;
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let [one, two, three] = [0, 1, 2].map(|node| fleet.node(node).client.clone());

        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(&one))?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;
        let built = builder.checkout(&project, "app.bst")?;

        let reader = Machine::new(trial, &bst, "reader", &Remotes::artifacts(&three))?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)?;

        ensure_contains(
            &run_weir(&fleet, 1, &["ref", "files", "app.bst"])?,
            "out/sums",
        )?;
        ensure_contains(
            &run_weir(&fleet, 1, &["ref", "log", "app.bst"])?,
            "sha256sum",
        )?;

        project.change()?;
        reader
            .build(&project, "src.bst")?
            .ensure_counts("Push", 1, 0)?;
        let changed = reader.checkout(&project, "src.bst")?;
        ensure_contains(
            &run_weir(&fleet, 1, &["ref", "diff", "src.bst"])?,
            "src/changed",
        )?;
        let third = Machine::new(trial, &bst, "third", &Remotes::artifacts(&two))?;
        third.pull(&project, "src.bst", Deps::None)?;
        tree::same(&changed, &third.checkout(&project, "src.bst")?)?;

        reader
            .build(&project, "app.bst")?
            .ensure_counts("Push", 1, 0)?;
        let explained = run_weir(&fleet, 1, &["ref", "diff", "app.bst"])?;
        ensure_contains(&explained, " 2  src.bst")?;
        // The two artifacts have a strong key each, and their shared weak key is not pinned.
        let pinned = run_weir(&fleet, 1, &["ref", "pin", "--element", "app.bst"])?;
        ensure_contains(&pinned, "2 refs are pinned")?;
        ensure_contains(&fleet.get(1, "/ui/find?q=app.bst")?.1, "./element?")
    });
}

/// The last release that accepts BuildStream 1's server as an upstream.
const BEFORE_UPSTREAM_CHECK: &str = "d73f2149";

/// An earlier release runs the import, so the refs that it stores must produce hits unchanged.
#[test]
fn imported_artifacts_are_hits_for_all_buildstream_1_versions() {
    Trial::run("bst1-import", TIMEOUT + RELEASE_BUILD_TIMEOUT, |trial| {
        let old = BuildStream::install(trial, Release::OneFour)?;
        let new = BuildStream::install(trial, Release::One)?;
        trial.step("project of seed 1002");
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::One, SourceKind::Local, 1002)?;
        let artifacts = trial.dir().join("artifacts");
        let server = ArtifactServer::start(trial, &old, &artifacts)?;
        let builder = Machine::new(trial, &old, "builder", &Remotes::artifacts(&server.url))?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;
        let built = builder.checkout(&project, "app.bst")?;

        let options = Options {
            program: Some(last_release::of_commit(trial, BEFORE_UPSTREAM_CHECK)?),
            ..one_node(false)
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let url = fleet.node(0).client.clone();
        fleet.weir(0, &["import", &artifacts.to_string_lossy(), &url], TIMEOUT)?;
        // That release accepts the old server as an upstream, which must not prevent the upgraded
        // node from starting.
        let add = ["upstream", "add", "stored", &server.url, "--no-check"];
        run_weir(&fleet, 0, &add)?;
        fleet.stop(0)?;
        fleet.set_program(0, Some(&program::weir(trial)?));
        fleet.start_node(0)?;
        fleet.wait_serving(0)?;

        let readers = [("reader-1.4", &old), ("reader-1.6", &new)];
        let readers =
            readers.map(|(name, bst)| Machine::new(trial, bst, name, &Remotes::artifacts(&url)));
        let readers = readers.into_iter().collect::<Result<Vec<_>>>()?;
        for reader in &readers {
            reader.pull(&project, "app.bst", Deps::All)?;
            tree::same(&built, &reader.checkout(&project, "app.bst")?)?;
        }
        let urn = "urn:fdc:buildstream.build:2020:v1:sample/app/*";
        run_weir(&fleet, 0, &["ref", "rm", urn])?;
        for reader in &readers {
            reader.forget()?;
            let queues = reader.bst(&project, &["pull", "--deps", "all", "app.bst"])?;
            queues.ensure_counts("Pull", 2, 1)?;
        }

        let add = ["upstream", "add", "old", &server.url];
        weir_fails(&fleet, 0, &add, "it can give no hits")
    });
}
