//! Verifies the status by stopping a node that it reports as safe to stop.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rand::{RngExt, rngs::SmallRng};
use serde_json::json;

use super::{
    service::{self, Probe},
    setup::Cluster,
};
use crate::harness::wait::{eventually, until};

/// Time that a node has to exit after SIGTERM. After that, it is assumed to be blocked on its disk.
const EXIT_TIMEOUT: Duration = Duration::from_secs(12);

/// Returns a random node that any running node reports as safe to stop. Prefers nodes that are not
/// `disabled`, because stopping a node that is already out of service proves little.
pub(super) fn choose(
    cluster: &mut Cluster,
    disabled: &[usize],
    rng: &mut SmallRng,
) -> Result<Option<usize>> {
    let running = cluster.running(&[])?;
    let fleet = &cluster.fleet;
    let mut named = Vec::new();
    for &queried in &running {
        // Skip nodes that do not respond.
        let Ok(status) = fleet.status(queried) else {
            continue;
        };
        let names = status["safe_to_stop"].as_array();
        let names = names.context("the status has no safe_to_stop")?;
        let detail = json!({"by": fleet.node(queried).name, "nodes": names});
        fleet.events().enter("safe to stop", detail);
        let is_named = |number: &&usize| names.contains(&json!(fleet.node(**number).name));
        named.extend(running.iter().filter(is_named));
    }
    if named.iter().any(|number| !disabled.contains(number)) {
        named.retain(|number| !disabled.contains(number));
    }
    Ok((!named.is_empty()).then(|| named[rng.random_range(0..named.len())]))
}

/// Stops a node. Fails unless, within `limit`, the other nodes that are not `disabled` accept
/// pushes and serve all acknowledged writes.
pub(super) fn stop(
    cluster: &mut Cluster,
    stopped: usize,
    disabled: &[usize],
    probe: &Probe,
    limit: Duration,
) -> Result<()> {
    let acknowledged = probe.acknowledged();
    cluster.fleet.terminate(stopped)?;
    let _ = until("a node to exit", EXIT_TIMEOUT, || {
        Ok(cluster.fleet.has_ended(stopped)?.then_some(()))
    });
    let since = Instant::now();
    let mut others = cluster.running(&[disabled, &[stopped]].concat())?;
    if others.is_empty() {
        others = cluster.running(&[stopped])?;
    }
    let fleet = &cluster.fleet;
    let name = &fleet.node(stopped).name;
    let what = format!("service without {name}, which was called safe to stop");
    eventually(what, limit, || {
        probe.served(&others, since)?;
        service::read_back_once(fleet, &others, &acknowledged)
    })
}
