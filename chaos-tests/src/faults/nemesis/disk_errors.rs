//! Faults `…-errors`: a disk returns EIO under a mounted file system.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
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
const DISK_ERROR_TIMEOUT: Duration = Duration::from_secs(120);

/// How long to retry requests that fail with a transient error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes a disk return EIO.
///
/// - Reads fail in a few ranges that hold blobs. The node scrubs its replicas, and has the
///   unreadable ones replaced. Healed by removing the failure, without a restart.
/// - Writes or syncs fail, and their data is lost. The volume stays fenced until the node restarts
///   on a repaired volume, even if the disk recovers earlier.
pub(super) struct DiskErrors {
    rng: SmallRng,
    access: Access,
    injection: Option<Injection>,
}

struct Injection {
    victim: usize,
    /// Files that cannot be read.
    files: Vec<PathBuf>,
    /// Number of failed accesses before the fault.
    before: u64,
    /// Number of [`FENCED`] log messages before the fault.
    fenced: usize,
    /// Whether the disk recovers halfway through the fault.
    recovers: bool,
}

impl DiskErrors {
    pub(super) fn new(seed: u64, access: Access) -> DiskErrors {
        DiskErrors {
            rng: SmallRng::seed_from_u64(seed),
            access,
            injection: None,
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
        let present_blobs = present_blobs(fleet, victim, &files)?;
        let recovers = self.access != Access::Read && self.rng.random_bool(0.5);
        let before = fleet.node(victim).volume()?.disk_status()?.refused;
        self.injection = Some(Injection {
            victim,
            files,
            before,
            fenced: fenced(fleet.node(victim))?,
            recovers,
        });
        fleet.fail_disk(victim, &failures)?;
        if self.access == Access::Read {
            self.uncache(fleet)?;
            fleet.scrub(victim)?;
            ensure_served_from_replicas(fleet, victim, &present_blobs)?;
        }
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        let injection = self.injection.as_ref();
        injection.map_or(&[], |injection| std::slice::from_ref(&injection.victim))
    }

    fn tick(&mut self, fleet: &mut Fleet, passed: f64) -> Result<()> {
        self.uncache(fleet)?;
        if let Some(injection) = &mut self.injection
            && injection.recovers
            && passed > 0.5
        {
            injection.recovers = false;
            fleet.clear_disk_faults(injection.victim)?;
        }
        Ok(())
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        let Some(injection) = self.injection.take() else {
            return Ok(());
        };
        let outcome = wait_for_disk_error(fleet, &injection)
            .and_then(|()| self.ensure_fenced_once(fleet, &injection));
        let victim = injection.victim;
        fleet.clear_disk_faults(victim)?;
        if self.access != Access::Read {
            fleet.recover_volume(victim)?;
            fleet.start_node(victim)?;
        }
        outcome
    }
}

impl DiskErrors {
    /// Fails unless write or sync errors fenced the volume exactly once. Read errors must not fence
    /// it.
    fn ensure_fenced_once(&self, fleet: &Fleet, injection: &Injection) -> Result<()> {
        let node = fleet.node(injection.victim);
        let times = fenced(node)? - injection.fenced;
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
        let Some(Injection { victim, files, .. }) = &self.injection else {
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
fn present_blobs(fleet: &Fleet, victim: usize, files: &[PathBuf]) -> Result<Vec<Digest>> {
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
fn ensure_served_from_replicas(fleet: &Fleet, victim: usize, names: &[Digest]) -> Result<()> {
    let depth = durable::Depth {
        seed: 0,
        range_read_interval: 1,
        retry_timeout: RETRY_TIMEOUT,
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
fn wait_for_disk_error(fleet: &Fleet, injection: &Injection) -> Result<()> {
    let node = fleet.node(injection.victim);
    let volume = node.volume()?;
    let outcome = until("a disk access to fail", DISK_ERROR_TIMEOUT, || {
        let rejected = volume.disk_status()?.refused - injection.before;
        Ok((rejected > 0).then_some(rejected))
    });
    let rejected = outcome.with_context(|| format!("files {:?}", injection.files))?;
    let detail = json!({"node": node.name, "refused": rejected});
    fleet.events().enter("met", detail);
    let is_served = fleet.serves(injection.victim)?;
    ensure!(
        is_served,
        "{} does not serve while its disk fails",
        node.name
    );
    Ok(())
}
