//! Memory of an idle node.

use std::time::Duration;

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::fleet::{Fleet, Options},
};

const TIMEOUT: Duration = Duration::from_secs(300);

/// Guards against libraries that allocate tens of MiB for unused statistics.
#[test]
fn an_idle_node_holds_little_memory() {
    Trial::run("fleet-idle", TIMEOUT, |trial| {
        let options = Options {
            nodes: 1,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        fleet.wait_leader()?;
        let usage = fleet.usage(0)?;
        trial.step(format!("{usage:?}"));
        // Each thread needs some memory, and there is one thread per core.
        let limit = (20 << 20) + usage.threads * (256 << 10);
        ensure!(usage.anonymous_bytes < limit, "{usage:?}");
        Ok(())
    });
}
