//! Checks the placement of copies on the volumes of stopped nodes.
//!
//! Only the labels and the replication factor come from the status. The placement is computed here
//! and compared with the blobs on disk, independently of what the nodes report.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use crate::{
    checkers::{
        invariants::replicas,
        oracle::placement::{Owners, Place},
    },
    harness::fleet::Fleet,
    workloads::load::content::Digest,
};

/// Maximum number of files that an error lists.
const MAX_LISTED_FILES: usize = 8;

/// Stops all nodes, and fails unless every acknowledged or stored blob is on its owners and nowhere
/// else. The cluster must have settled, with no writes since. Returns the number of blobs.
pub(super) fn check(fleet: &mut Fleet, acknowledged: &[Digest]) -> Result<usize> {
    let start = Instant::now();
    let members = fleet.members();
    let first = members.first().context("the cluster has no members")?;
    let table = Table::of(&fleet.status(*first)?)?;
    fleet.stop_all(&members)?;
    let stopped = start.elapsed();
    let mut held = BTreeMap::new();
    for (number, blobs) in members.iter().zip(fleet.blobs(&members)?) {
        let name = &fleet.node(*number).name;
        let id = table.ids.get(name);
        held.insert(
            *id.with_context(|| format!("{name} is missing from the status"))?,
            blobs,
        );
    }
    let mut all: BTreeSet<Digest> = held.values().flatten().copied().collect();
    // A chunked blob has no copies of its own. Its list record, table and chunks are checked as
    // blobs that some node holds, and the read-back has shown that none is missing everywhere.
    let is_whole = |blob: &&Digest| !all.contains(&blob.chunk_list());
    let whole: Vec<Digest> = acknowledged.iter().filter(is_whole).copied().collect();
    all.extend(whole);
    let all: Vec<Digest> = all.into_iter().collect();
    let copies = replicas::check(&table.owners, &held, &all);
    let took = [stopped, start.elapsed() - stopped].map(|time| time.as_millis() as u64);
    let detail = json!({"blobs": all.len(), "stop_ms": took[0], "read_ms": took[1]});
    fleet.events().enter("copies counted", detail);
    copies
}

/// Fails if an upload left a file behind. Call this after [`check`].
///
/// This protects P11 (bounded): otherwise, clients that disconnect during an upload would fill the
/// volume of a long-running node.
pub(super) fn check_no_leftovers(fleet: &Fleet) -> Result<()> {
    let files = fleet.unfinished(&fleet.members())?;
    let listed = &files[..files.len().min(MAX_LISTED_FILES)];
    ensure!(
        files.is_empty(),
        "{} uploads left a file behind: {listed:?}",
        files.len()
    );
    Ok(())
}

/// Owners and node ids, computed from a status.
pub struct Table {
    /// Node ids by name.
    pub ids: BTreeMap<String, u64>,
    pub owners: Owners,
}

impl Table {
    pub fn of(status: &Value) -> Result<Table> {
        let number = |value: &Value, name: &str| {
            let number = value[name].as_u64();
            number.with_context(|| format!("no {name} in {value}"))
        };
        let rows = status["nodes"].as_array().context("no nodes")?;
        let mut ids = BTreeMap::new();
        let mut places = BTreeMap::new();
        let mut reported = BTreeMap::new();
        for row in rows {
            let text = |name: &str| {
                row[name]
                    .as_str()
                    .with_context(|| format!("no {name} in {row}"))
            };
            let id = u64::from_str_radix(text("id")?, 16).context("invalid node id")?;
            ids.insert(text("name")?.to_owned(), id);
            // A draining node no longer owns any slots.
            if text("status")? != "active" {
                continue;
            }
            let place = Place {
                zone: text("zone")?.into(),
                host: text("host")?.into(),
                weight: number(row, "weight")? as u32,
            };
            places.insert(id, place);
            reported.insert(id, number(row, "slots")?);
        }
        let owners = Owners::of(number(status, "replicas")? as u32, &places);
        let counted = owners.counts();
        if counted != reported {
            bail!("slots by node should be {counted:x?}, the status says {reported:x?}");
        }
        Ok(Table { ids, owners })
    }
}
