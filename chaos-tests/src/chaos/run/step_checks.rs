//! Checks between the steps of a script: number of elections, and bytes that returning
//! nodes fetched.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use crate::{chaos::scenario::Limits, faults::nemesis::Step, harness::fleet::Fleet};

/// Tolerance for fetched bytes beyond those that a node has gained: blobs that were
/// counted as the power went, and were not durable.
const DOUBTFUL_BYTES: u64 = 1 << 20;

/// The fault after which nodes come back with all that was durable.
const ZONE_LOSS: &str = "zone-loss";

/// State of the cluster between two steps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Snapshot {
    /// See `term` of the status.
    term: u64,
    nodes: BTreeMap<String, Held>,
}

/// Bytes that a node holds and has fetched, by its own account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Held {
    /// Before compression, which shrinks a store while it gains blobs.
    bytes: u64,
    /// Fetched since it was started.
    fetched: u64,
}

impl Snapshot {
    /// The cluster as the first healthy member that answers sees it.
    pub(super) fn take(fleet: &Fleet) -> Result<Snapshot> {
        let mut healthy = fleet.healthy().into_iter();
        let status = healthy.find_map(|number| fleet.status(number).ok());
        Snapshot::of(&status.context("no member says how it is")?)
    }

    fn of(status: &Value) -> Result<Snapshot> {
        let rows = status["nodes"].as_array().context("a status has nodes")?;
        let held = |row: &Value| {
            Some((
                row["name"].as_str()?.to_owned(),
                Held {
                    // Earlier releases do not compress.
                    bytes: row["uncompressed_bytes"]
                        .as_u64()
                        .or(row["bytes"].as_u64())?,
                    fetched: row["repair"]["fetched_bytes"].as_u64().unwrap_or(0),
                },
            ))
        };
        Ok(Snapshot {
            term: status["term"].as_u64().context("a status has a term")?,
            nodes: rows.iter().filter_map(held).collect(),
        })
    }

    /// Nodes that fetched more than they have gained.
    fn fetched_again(&self, earlier: &Snapshot) -> Vec<String> {
        let again = |(name, now): (&String, &Held)| {
            let before = earlier.nodes.get(name)?;
            let gained = now.bytes.saturating_sub(before.bytes);
            let Held { bytes, fetched } = *now;
            (fetched > gained + DOUBTFUL_BYTES).then(|| {
                format!(
                    "{name} fetched {fetched} bytes and holds {bytes}; it held {} before",
                    before.bytes
                )
            })
        };
        self.nodes.iter().filter_map(again).collect()
    }
}

/// Checks a step that is over and healed; returns the state to compare the next one
/// with.
pub(super) fn judge(
    fleet: &mut Fleet,
    step: &Step,
    before: &Snapshot,
    limits: Limits,
) -> Result<Snapshot> {
    let is_loss = step.orders.iter().any(|order| order.fault == ZONE_LOSS);
    if is_loss {
        fleet.wait_settled()?;
    }
    let after = Snapshot::take(fleet)?;
    let elections = after.term.saturating_sub(before.term);
    fleet.events().enter("elections", json!(elections));
    if let Some(most) = limits.elections
        && elections > most
    {
        bail!("elections: {elections} in one step, and the limit is {most}");
    }
    if is_loss {
        let again = after.fetched_again(before);
        if !again.is_empty() {
            bail!("more than the difference moved: {}", again.join("; "));
        }
    }
    Ok(after)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look(term: u64, bytes: u64, fetched: u64) -> Snapshot {
        let repair = json!({"fetched_bytes": fetched});
        let node = json!({"name": "n1", "bytes": bytes, "repair": repair});
        Snapshot::of(&json!({"term": term, "nodes": [node]})).unwrap()
    }

    #[test]
    fn what_was_there_already_is_not_to_be_fetched_again() {
        let before = look(1, 10 << 20, 5 << 20);
        assert_eq!(look(1, 12 << 20, 3 << 20).fetched_again(&before).len(), 0);
        assert_eq!(look(1, 12 << 20, 8 << 20).fetched_again(&before).len(), 1);
        // Evicted meanwhile.
        assert_eq!(look(1, 9 << 20, 0).fetched_again(&before).len(), 0);
        let node = json!({"name": "n1", "bytes": 1, "uncompressed_bytes": 12 << 20,
            "repair": {"fetched_bytes": 3 << 20}});
        let compressed = Snapshot::of(&json!({"term": 1, "nodes": [node]})).unwrap();
        assert_eq!(compressed.fetched_again(&before).len(), 0);
        assert!(Snapshot::of(&json!({"nodes": []})).is_err());
    }
}
