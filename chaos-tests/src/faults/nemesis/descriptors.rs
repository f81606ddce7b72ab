//! Fault `no-descriptors`: a node runs out of file descriptors in the middle of an operation.

use anyhow::{Context, Result};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;

use super::{Fault, Target};
use crate::{
    harness::{fleet::Fleet, process::leave_spare_descriptors, random},
    workloads::client::BlockingClient,
};

/// Numbers of free descriptors to cycle through. With none, an operation fails at its first file.
/// With one or two, it fails partway through.
const SPARE: [usize; 3] = [1, 0, 2];

/// Number of blobs to upload at the start. Together they fill one segment in a test fleet.
const BLOBS: usize = 20;
const BLOB_BYTES: usize = 240 << 10;

/// Keeps a node's open file limit just above its current usage. Healed by restoring the limit,
/// without a restart.
pub(super) struct NoDescriptors {
    rng: SmallRng,
    victims: Vec<usize>,
    /// The limited process, and its previous limit.
    limited: Option<(Pid, Rlimit)>,
    ticks: usize,
}

impl NoDescriptors {
    pub(super) fn new(seed: u64) -> NoDescriptors {
        NoDescriptors {
            rng: SmallRng::seed_from_u64(seed),
            victims: Vec::new(),
            limited: None,
            ticks: 0,
        }
    }

    /// Returns the limited process, unless the victim has been stopped since.
    fn process(&self, fleet: &mut Fleet) -> Result<Option<(Pid, Rlimit)>> {
        let Some((&victim, limited)) = self.victims.first().zip(self.limited) else {
            return Ok(None);
        };
        let runs = !fleet.has_ended(victim)? && pid(fleet, victim) == Some(limited.0);
        Ok(runs.then_some(limited))
    }
}

impl Fault for NoDescriptors {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Any.pick_one(fleet, &mut self.rng)?;
        let node = fleet.node(victim);
        let pid = pid(fleet, victim).context("the victim is not running")?;
        let _inside = fleet.enter()?;
        let client = BlockingClient::of(node)?;
        let seed = self.rng.random::<u64>();
        let upload = |number: usize| {
            let blob = random::bytes(seed.wrapping_add(number as u64), BLOB_BYTES);
            client.upload(blob.into())
        };
        // Opens the connections. Here and below, uploads may be rejected.
        let _ = upload(BLOBS);
        let detail = json!({"node": node.name});
        fleet.events().enter("no descriptors", detail);
        self.limited = Some((pid, leave_spare_descriptors(pid, SPARE[0])?));
        self.victims.push(victim);
        for number in 0..BLOBS {
            leave_spare_descriptors(pid, SPARE[0])?;
            if upload(number).is_err() {
                break;
            }
        }
        Ok(())
    }

    fn tick(&mut self, fleet: &mut Fleet, _passed: f64) -> Result<()> {
        self.ticks += 1;
        if let Some((pid, _)) = self.process(fleet)? {
            leave_spare_descriptors(pid, SPARE[self.ticks % SPARE.len()])?;
        }
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        if let Some((pid, before)) = self.process(fleet)? {
            prlimit(Some(pid), Resource::Nofile, before)?;
        }
        self.victims.clear();
        Ok(())
    }
}

fn pid(fleet: &Fleet, number: usize) -> Option<Pid> {
    Pid::from_raw(fleet.node(number).pid()?.try_into().ok()?)
}
