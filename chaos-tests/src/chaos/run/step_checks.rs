//! Checks between the steps of a script: the number of elections, and the bytes that returning
//! nodes fetched.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use crate::{chaos::scenario::Limits, faults::nemesis::Step, harness::fleet::Fleet};

/// Bytes that a node may fetch beyond those that it has gained. This allows for blobs that were
/// counted but not yet durable when the power was cut.
const REFETCH_TOLERANCE_BYTES: u64 = 1 << 20;

/// The fault after which nodes return with all their durable data.
const ZONE_LOSS: &str = "zone-loss";

/// State of the cluster between two steps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The Raft term, from the status.
    term: u64,
    nodes: BTreeMap<String, Held>,
}

/// The bytes that a node reports as stored and as fetched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Held {
    /// Stored bytes before compression, which could shrink a store even while it gains blobs.
    bytes: u64,
    /// Bytes fetched since the node started.
    fetched: u64,
}

impl Snapshot {
    /// Returns the state of the cluster as seen by the first healthy member that responds.
    pub(super) fn take(fleet: &Fleet) -> Result<Snapshot> {
        let mut healthy = fleet.healthy().into_iter();
        let status = healthy.find_map(|number| fleet.status(number).ok());
        Snapshot::of(&status.context("no member returns a status")?)
    }

    pub fn of(status: &Value) -> Result<Snapshot> {
        let rows = status["nodes"]
            .as_array()
            .context("the status has no nodes")?;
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
            term: status["term"].as_u64().context("the status has no term")?,
            nodes: rows.iter().filter_map(held).collect(),
        })
    }

    /// Returns a message for each node that has fetched more bytes than it has gained.
    pub fn fetched_again(&self, earlier: &Snapshot) -> Vec<String> {
        let again = |(name, now): (&String, &Held)| {
            let before = earlier.nodes.get(name)?;
            let gained = now.bytes.saturating_sub(before.bytes);
            let Held { bytes, fetched } = *now;
            (fetched > gained + REFETCH_TOLERANCE_BYTES).then(|| {
                format!(
                    "{name} fetched {fetched} bytes and holds {bytes}; it held {} before",
                    before.bytes
                )
            })
        };
        self.nodes.iter().filter_map(again).collect()
    }
}

/// Checks a step after its faults are healed. Returns the snapshot to compare the next step with.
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
    if let Some(max_elections) = limits.elections
        && elections > max_elections
    {
        bail!("elections: {elections} in one step, and the limit is {max_elections}");
    }
    if is_loss {
        let again = after.fetched_again(before);
        if !again.is_empty() {
            bail!(
                "nodes fetched data that they already had: {}",
                again.join("; ")
            );
        }
    }
    Ok(after)
}
