//! Check that a node is refused by the others, and ends.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::BELIEVED;
use crate::harness::{fleet::Fleet, wait::until};

/// Part of the message with which a node exits that the others know to be outdated.
pub(super) const OLDER_COPY: &str = "older copy";

/// Time until a node has asked the others, is refused and has ended.
const REFUSAL_LIMIT: Duration = Duration::from_secs(30);

/// Waits until a node that must not take part has ended by itself, and enters
/// [`BELIEVED`] if it does not.
pub(super) fn insist_refused(fleet: &mut Fleet, number: usize, fault: &str) -> Result<()> {
    let refused = until("a node to be refused", REFUSAL_LIMIT, || {
        Ok(fleet.has_ended(number)?.then_some(()))
    });
    if refused.is_err() {
        let detail = json!({"node": fleet.node(number).name, "fault": fault});
        fleet.events().enter(BELIEVED, detail);
    }
    Ok(())
}
