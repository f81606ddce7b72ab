//! Availability during faults: the fraction of requests that succeed, and the longest outage.
//!
//! Source: P4 (ref requests wait for an election instead of failing), P2 (reads continue), P11
//! (overload is reported, and does not count as a failure). The scenario sets the limits.

use std::time::Duration;

use anyhow::{Result, bail};

use crate::workloads::load::meter::{Report, Rpc};

/// The minimum availability of one RPC, across all nodes.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    pub rpc: Rpc,
    /// The minimum fraction of requests that succeed, not counting those that were shed.
    pub min_success_rate: f64,
    /// The maximum time from the start of a failed request until the next successful response.
    pub longest_gap: Duration,
    /// The minimum number of requests for a meaningful result.
    pub min_requests: u64,
}

/// Fails if a limit is exceeded.
pub fn check(report: &Report, limits: &[Limit]) -> Result<()> {
    let mut faults = Vec::new();
    for limit in limits {
        let rpc = limit.rpc;
        let Some(row) = report.over_all(rpc) else {
            faults.push(format!("{rpc:?} was never called"));
            continue;
        };
        if row.calls() < limit.min_requests {
            faults.push(format!("{rpc:?} was called only {} times", row.calls()));
        }
        if row.success() < limit.min_success_rate {
            faults.push(format!(
                "{rpc:?}: the success rate was {:.4}, expected at least {:.4}",
                row.success(),
                limit.min_success_rate
            ));
        }
        let gap = Duration::from_micros(row.longest_gap);
        if gap > limit.longest_gap {
            faults.push(format!(
                "{rpc:?}: no request succeeded for {gap:?}; the limit is {:?}",
                limit.longest_gap
            ));
        }
    }
    if !faults.is_empty() {
        bail!("{}\n{report}", faults.join("\n"));
    }
    Ok(())
}
