//! Faults `…-errors`: a disk returns EIO under a mounted file system.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use serde_json::json;

use super::{Fault, Target, rot::BLOBS};
use crate::{
    checkers::invariants::{self, durable},
    faults::rig::{
        Volume,
        faultdisk::{Access, BLOCK_BYTES, Failure},
    },
    harness::{
        fleet::{Fleet, Node},
        wait::until,
    },
    workloads::load::content::Digest,
};

/// Number of files to make unreadable.
const FILES: usize = 3;

/// The message that a node logs when it stops using its volume.
const FENCED: &str = "volume fenced";

/// Timeout for a node to hit the error, by reading all its replicas or by writing under load.
const MET_LIMIT: Duration = Duration::from_secs(120);

/// How long to retry requests that fail with a transient error.
const PATIENCE: Duration = Duration::from_secs(30);

/// Makes a disk return EIO.
///
/// - Reads fail in a few ranges that hold blobs. The node scrubs its replicas, and has the
///   unreadable ones replaced. Healed by removing the failure, without a restart.
/// - Writes or syncs fail, and their data is lost. The volume stays fenced until the node restarts
///   on a repaired volume, even if the disk recovers earlier.
pub(super) struct DiskErrors {
    rng: SmallRng,
    access: Access,
    hit: Option<Hit>,
}

struct Hit {
    victim: usize,
    /// Files that cannot be read.
    files: Vec<PathBuf>,
    /// Number of failed accesses before the fault.
    before: u64,
    /// Number of [`FENCED`] log messages before the fault.
    fenced: usize,
    /// Whether the disk recovers halfway through the fault.
    passes: bool,
}

impl DiskErrors {
    pub(super) fn new(seed: u64, access: Access) -> DiskErrors {
        DiskErrors {
            rng: SmallRng::seed_from_u64(seed),
            access,
            hit: None,
        }
    }

    /// Chooses a few blob files, and returns them with read failures for their ranges on the disk.
    fn places(&mut self, volume: &Volume) -> Result<(Vec<PathBuf>, Vec<Failure>)> {
        let mut files = Vec::new();
        for dir in BLOBS {
            files.extend(volume.files(Path::new(dir))?);
        }
        files.retain(|(_, length)| *length > 0);
        let mut chosen = Vec::new();
        let mut failures = Vec::new();
        while chosen.len() < FILES && !files.is_empty() {
            let (path, length) = files.swap_remove(self.rng.random_range(0..files.len()));
            let bytes = fs::read(volume.outside().join(&path));
            let places = volume.extents(&path, false);
            if volume.has_shrunk(&path, length) {
                continue;
            }
            // A segment grows into preallocated zeros. Exclude those blocks: an append reads them,
            // so it would fail too and fence the volume.
            let used = bytes?.iter().rposition(|byte| *byte != 0).unwrap_or(0);
            let mut rest = (used - used % BLOCK_BYTES) as u64;
            let mut places = places?;
            for place in &mut places {
                place.end = place.end.min(place.start + rest);
                rest -= place.end - place.start;
            }
            places.retain(|place| !place.is_empty());
            if places.is_empty() {
                continue;
            }
            failures.extend(places.into_iter().map(|range| Failure {
                access: Access::Read,
                range,
                times: None,
            }));
            chosen.push(path);
        }
        ensure!(!chosen.is_empty(), "no blob is on the disk yet");
        Ok((chosen, failures))
    }
}

impl Fault for DiskErrors {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Any.pick_one(fleet, &mut self.rng)?;
        let (files, failures) = match self.access {
            Access::Read => self.places(fleet.node(victim).volume()?)?,
            access => (Vec::new(), vec![Failure::everywhere(access, None)]),
        };
        let promised = promised(fleet, victim, &files)?;
        let passes = self.access != Access::Read && self.rng.random_bool(0.5);
        let before = fleet.node(victim).volume()?.told()?.refused;
        self.hit = Some(Hit {
            victim,
            files,
            before,
            fenced: fenced(fleet.node(victim))?,
            passes,
        });
        fleet.fail_disk(victim, &failures)?;
        if self.access == Access::Read {
            self.uncache(fleet)?;
            fleet.scrub(victim)?;
            read_elsewhere(fleet, victim, &promised)?;
        }
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        let hit = self.hit.as_ref();
        hit.map_or(&[], |hit| std::slice::from_ref(&hit.victim))
    }

    fn tick(&mut self, fleet: &mut Fleet, passed: f64) -> Result<()> {
        self.uncache(fleet)?;
        if let Some(hit) = &mut self.hit
            && hit.passes
            && passed > 0.5
        {
            hit.passes = false;
            fleet.lift_disk(hit.victim)?;
        }
        Ok(())
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        let Some(hit) = self.hit.take() else {
            return Ok(());
        };
        let met = wait_met(fleet, &hit).and_then(|()| self.insist_fenced_once(fleet, &hit));
        let victim = hit.victim;
        fleet.lift_disk(victim)?;
        if self.access != Access::Read {
            fleet.recover_volume(victim)?;
            fleet.start_node(victim)?;
        }
        met
    }
}

impl DiskErrors {
    /// Fails unless write or sync errors fenced the volume exactly once. Read errors must not fence
    /// it.
    fn insist_fenced_once(&self, fleet: &Fleet, hit: &Hit) -> Result<()> {
        let node = fleet.node(hit.victim);
        let times = fenced(node)? - hit.fenced;
        let wanted = usize::from(self.access != Access::Read);
        ensure!(
            times == wanted,
            "{} fenced its volume {times} times",
            node.name
        );
        Ok(())
    }

    /// Drops the files from the page cache, which would hide the errors of the disk.
    fn uncache(&self, fleet: &Fleet) -> Result<()> {
        let Some(Hit { victim, files, .. }) = &self.hit else {
            return Ok(());
        };
        let volume = fleet.node(*victim).volume()?;
        for file in files {
            // The file may have been evicted or quarantined.
            let _ = volume.uncache(file);
        }
        Ok(())
    }
}

/// Returns the blobs in these files that the cluster reports as present. They must survive the
/// failure of one node.
fn promised(fleet: &Fleet, victim: usize, files: &[PathBuf]) -> Result<Vec<Digest>> {
    let names = files.iter().filter_map(|file| {
        let (hash, size) = file.file_name()?.to_str()?.split_once('-')?;
        Digest::parse(hash, size.parse().ok()?)
    });
    let names: Vec<Digest> = names.collect();
    let other = fleet.healthy().into_iter().find(|number| *number != victim);
    let (Some(other), false) = (other, names.is_empty()) else {
        return Ok(Vec::new());
    };
    let _inside = fleet.enter()?;
    invariants::present(&fleet.node(other).client, &names)
}

/// Fails unless the victim serves the blobs that its own disk cannot read.
fn read_elsewhere(fleet: &Fleet, victim: usize, names: &[Digest]) -> Result<()> {
    let depth = durable::Depth {
        seed: 0,
        parts_every: 1,
        patience: PATIENCE,
    };
    let _inside = fleet.enter()?;
    let node = fleet.node(victim);
    let reads = durable::check(std::slice::from_ref(&node.client), names, depth)?;
    let detail = json!({"node": node.name, "blobs": names.len(), "reads": reads});
    fleet.events().enter("read elsewhere", detail);
    Ok(())
}

/// Returns how many times a node has logged that it fenced its volume.
fn fenced(node: &Node) -> Result<usize> {
    let log = fs::read(node.log())?;
    Ok(String::from_utf8_lossy(&log).matches(FENCED).count())
}

/// Waits until a disk access of the node has failed. Otherwise the fault would test nothing.
fn wait_met(fleet: &Fleet, hit: &Hit) -> Result<()> {
    let node = fleet.node(hit.victim);
    let volume = node.volume()?;
    let met = until("a disk access to fail", MET_LIMIT, || {
        let refused = volume.told()?.refused - hit.before;
        Ok((refused > 0).then_some(refused))
    });
    let refused = met.with_context(|| format!("files {:?}", hit.files))?;
    let detail = json!({"node": node.name, "refused": refused});
    fleet.events().enter("met", detail);
    let is_served = fleet.serves(hit.victim)?;
    ensure!(
        is_served,
        "{} does not serve while its disk fails",
        node.name
    );
    Ok(())
}
