//! Checks that the cluster rejects a node, and that the node exits.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::STALE_NODE_ACCEPTED;
use crate::harness::{fleet::Fleet, wait::until};

/// Part of the message with which a node exits when its peers report that its data is outdated.
pub(super) const OLDER_COPY: &str = "older copy";

/// Timeout for a node to contact its peers, be rejected and exit.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits for a node that must be rejected to exit by itself. Logs [`STALE_NODE_ACCEPTED`] if it does not.
pub(super) fn expect_rejection(fleet: &mut Fleet, number: usize, fault: &str) -> Result<()> {
    let exited = until("a node to be rejected", REJECTION_TIMEOUT, || {
        Ok(fleet.has_ended(number)?.then_some(()))
    });
    if exited.is_err() {
        let detail = json!({"node": fleet.node(number).name, "fault": fault});
        fleet.events().enter(STALE_NODE_ACCEPTED, detail);
    }
    Ok(())
}
