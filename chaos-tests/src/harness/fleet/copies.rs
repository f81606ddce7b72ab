//! Snapshots of volumes that are in use, and clones of nodes.

use std::{fs, path::Path};

use anyhow::Result;
use serde_json::json;

use super::Fleet;

impl Fleet {
    /// Copies the volume of a running node to a file, for
    /// [`restore_volume`](Self::restore_volume).
    pub(crate) fn snapshot_volume(&self, number: usize, file: &Path) -> Result<()> {
        let node = self.node(number);
        self.events.enter("snapshot", json!({"node": node.name}));
        node.volume()?.snapshot_to(file)
    }

    /// Creates a node with the name of a running node, a snapshot of its volume and a different
    /// address. Returns the clone's number. The clone counts as a member, but is not started.
    pub(crate) fn clone_node(&mut self, original: usize) -> Result<usize> {
        let zone = self.node(original).zone.clone();
        let clone = self.make_in(&zone)?;
        self.nodes[clone].name = self.node(original).name.clone();
        self.nodes[clone].capacity_bytes = self.node(original).capacity_bytes;
        self.node(clone).write_config()?;
        let file = self.testbed()?.dir().join("cloned-volume");
        self.snapshot_volume(original, &file)?;
        self.restore_volume(clone, &file)?;
        fs::remove_file(file)?;
        self.set_member(clone, true);
        Ok(clone)
    }
}
