//! `weir dev`: the configuration that it prints, and a crash of all its nodes.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    checkers::invariants::acknowledged,
    harness::{dev::DevCluster, wait::until},
    workloads::{
        buildstream::{BuildStream, Machine, Project, Release, Remotes, SourceKind},
        load::Load,
    },
};

const TIMEOUT: Duration = Duration::from_secs(600);

/// Timeout for the pushes of a round.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn buildstream_pushes_and_pulls_with_the_configuration_in_the_banner() {
        Trial::run("dev-banner", TIMEOUT, |trial| {
            let bst = BuildStream::install(trial, Release::Two)?;
            let project = Project::for_trial(trial, SourceKind::Local, 4000)?;
            let mut cluster = DevCluster::start(trial)?;
            let dev = cluster.dev()?;
            let config = until("the banner", STEP_TIMEOUT, || {
                let banner = dev.output();
                let mut paragraphs = banner.split("\n\n").map(str::to_owned);
                Ok(paragraphs.find(|paragraph| paragraph.starts_with("artifacts:")))
            })?;
            for (name, queue) in [("pusher", "Push"), ("puller", "Pull")] {
                let machine = Machine::new(trial, &bst, name, &Remotes::none())?;
                machine.paste(&config)?;
                let queues = machine.bst(&project, &["build", "--deps", "all", "app.bst"])?;
                queues.ensure_counts(queue, 3, 0)?;
            }
            Ok(())
        });
    }

    /// All nodes are killed at the same moment, during pushes. Afterwards, every node serves each
    /// acknowledged push completely.
    #[test]
    #[ignore = "long"]
    fn a_crash_of_all_nodes_at_once_loses_nothing_acknowledged() {
        Trial::run("dev-crash", TIMEOUT, |trial| {
            let mut cluster = DevCluster::start(trial)?;
            for round in 0..3 {
                let seed = 4001 + round;
                trial.step(format!("pushing through all nodes, seed {seed}"));
                let load = Load::push_each_once(cluster.urls(), seed)?;
                load.reach_pushes(40, STEP_TIMEOUT)?;
                cluster.kill_all()?;
                let done = load.finish()?;

                cluster.start_again()?;
                trial.step(format!("looking for {} pushes", done.ledger.refs()));
                for url in cluster.urls() {
                    acknowledged::check(&done, &url)?;
                }
            }
            Ok(())
        });
    }
}
