//! `weir dev`: a clean stop, and the death of one node.

use std::time::Duration;

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    checkers::invariants::acknowledged,
    harness::{dev::DevCluster, process::is_running, wait::until},
    workloads::load::Load,
};

const TIMEOUT: Duration = Duration::from_secs(600);

/// The timeout for `weir dev` to report a dead node, and for a load's pushes to be acknowledged.
/// Only a test that hangs reaches it.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

mod slow {
    use super::*;

    /// When `weir dev` receives SIGTERM, its nodes exit too.
    #[test]
    #[ignore = "slow"]
    fn sigterm_leaves_no_process_behind() {
        Trial::run("dev-stop", TIMEOUT, |trial| {
            let mut cluster = DevCluster::start(trial)?;
            let nodes: Vec<u32> = cluster.nodes().iter().map(|node| node.pid).collect();
            ensure!(
                nodes.iter().all(|pid| is_running(*pid)),
                "dev.json names dead processes"
            );
            cluster.stop()?;
            ensure!(
                !nodes.iter().any(|pid| is_running(*pid)),
                "a node is still running after weir dev has stopped"
            );
            Ok(())
        });
    }

    /// A node that dies is reported by name, and the other nodes keep serving.
    #[test]
    #[ignore = "slow"]
    fn a_node_that_dies_is_reported() {
        Trial::run("dev-death", TIMEOUT, |trial| {
            let mut cluster = DevCluster::start(trial)?;
            let name = cluster.nodes()[1].name.clone();
            cluster.kill(1)?;
            let dev = cluster.dev()?;
            until(
                format!("weir dev to report that {name} died"),
                STEP_TIMEOUT,
                || {
                    dev.ensure_still_running()?;
                    let report = format!("{name} exited by signal 9");
                    Ok(dev.output().contains(&report).then_some(()))
                },
            )?;
            let urls = cluster.urls();
            let load = Load::push_each_once(urls[..1].to_vec(), 5001)?;
            load.reach_pushes(5, STEP_TIMEOUT)?;
            acknowledged::check(&load.finish()?, &urls[2])
        });
    }
}
