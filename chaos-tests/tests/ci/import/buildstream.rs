//! Protects: after an import of the directory of buildbox-casd or of BuildStream's own cache,
//! BuildStream pulls its artifacts and sources from the cluster.

use std::time::Duration;

use anyhow::{Context, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        casd::Casd,
        fleet::{Fleet, Options},
        support::{ensure_contains, one_node},
    },
    workloads::buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
};

use super::import;

/// Timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(900);

const ELEMENT: &str = "app.bst";

#[test]
fn buildstream_pulls_what_was_imported_from_casd_and_from_a_local_cache() {
    Trial::run("import-buildstream", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Archive, 6_300)?;
        // The builder pushes only at the end, so that the import of its cache cannot rely on a
        // push.
        let builder = Machine::new(trial, &bst, "builder", &Remotes::none())?;
        builder.source_track(&project, "src.bst")?;
        builder.build(&project, ELEMENT)?;
        let files = builder.checkout(&project, ELEMENT)?;
        let sources = builder.source_checkout(&project, "src.bst")?;
        project.unpublish()?;

        let import_and_pull = |name: &'static str, source: String| {
            trial.step(format!("import of {source}"));
            let options = Options {
                directory: name,
                ..one_node(false)
            };
            let fleet = Fleet::on_loopback(trial, options)?;
            let (code, printed) = import(&fleet, &trial.dir().join(source), &["--json"])?;
            ensure!(code == Some(0), "{printed}");
            ensure_contains(&printed, "\"damaged\":0")?;
            let remotes = Remotes::everything(&fleet.node(0).client);
            let reader = Machine::new(trial, &bst, name, &remotes)?;
            tree::same(&sources, &reader.source_checkout(&project, "src.bst")?)?;
            reader.pull(&project, ELEMENT, Deps::All)?;
            tree::same(&files, &reader.checkout(&project, ELEMENT)?)
        };
        import_and_pull("from-cache", "machines/builder/cache".into())?;

        let casd = Casd::start(trial, &bst)?;
        builder.point_at(&Remotes::everything(&casd.url))?;
        builder.push(&project, ELEMENT, Deps::All)?;
        builder.source_push(&project, ELEMENT)?;
        let port = casd.url.rsplit(':').next().context("the URL has no port")?;
        let source = format!("casd-{port}");
        drop(casd);
        import_and_pull("from-casd", source)
    });
}
