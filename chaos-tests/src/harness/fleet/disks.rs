//! Injects errors and delays into the disks behind a fleet's volumes.

use anyhow::Result;
use serde_json::json;

use super::Fleet;
use crate::faults::rig::faultdisk::{Failure, Slow};

impl Fleet {
    /// Makes accesses to the disk of a running node fail, until
    /// [`clear_disk_faults`](Self::clear_disk_faults).
    pub(crate) fn fail_disk(&mut self, number: usize, failures: &[Failure]) -> Result<()> {
        let node = &self.nodes[number];
        let detail = json!({"node": node.name, "failures": failures});
        self.events.enter("disk fails", detail);
        node.volume()?.fail(failures)
    }

    /// Slows the disk of a running node down, until [`clear_disk_faults`](Self::clear_disk_faults).
    pub(crate) fn slow_disk(&mut self, number: usize, slow: Slow) -> Result<()> {
        let node = &self.nodes[number];
        let detail = json!({"node": node.name, "slow": slow});
        self.events.enter("disk is slow", detail);
        node.volume()?.slow(slow)
    }

    /// Ends all disk faults of a node. If a write has failed, the volume must still be
    /// [recovered](Self::recover_volume).
    pub(crate) fn clear_disk_faults(&mut self, number: usize) -> Result<()> {
        let node = &self.nodes[number];
        let volume = node.volume()?;
        let status = volume.disk_status()?;
        volume.lift()?;
        let detail = json!({"node": node.name, "was_asked": status});
        self.events.enter("disk is good", detail);
        Ok(())
    }
}
