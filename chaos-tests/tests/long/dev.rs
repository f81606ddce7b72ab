//! `weir dev` after a restart, with BuildStream.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::dev::DevCluster,
    workloads::buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
};

const TIMEOUT: Duration = Duration::from_secs(600);

/// `weir dev` resumes the same cluster when it is started on a directory that it used before.
#[test]
fn artifacts_survive_a_restart_on_the_same_directory() {
    Trial::run("dev-restart", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        trial.step("project of seed 3001");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 3001)?;
        let mut cluster = DevCluster::start(trial)?;
        let first = Remotes::artifacts(&cluster.nodes()[0].client);
        let builder = Machine::new(trial, &bst, "builder", &first)?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;
        let built = builder.checkout(&project, "app.bst")?;

        cluster.stop()?;
        cluster.start_again()?;
        for node in cluster.nodes() {
            let reader = Machine::new(trial, &bst, &node.name, &Remotes::artifacts(&node.client))?;
            reader.pull(&project, "app.bst", Deps::All)?;
            tree::same(&built, &reader.checkout(&project, "app.bst")?)?;
        }
        Ok(())
    });
}
