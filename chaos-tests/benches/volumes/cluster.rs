//! Nodes on loopback, each with its data on a fault disk that can model a device.

use std::{fs, os::unix::fs::symlink, path::Path, time::Instant};

use anyhow::Result;
use weir_chaos_tests::{
    Trial,
    faults::rig::{Backing, Namespace, Volume, VolumeSpec, faultdisk::Device},
    harness::fleet::{Fleet, Options},
};

use crate::common::{
    MIB,
    table::{Table, number},
};

/// The images are kept in memory, so that the machine's own disk adds no delay.
const IMAGES: &str = "/dev/shm";

pub(super) struct Cluster {
    // Fields are dropped in order, so the nodes end before their volumes.
    pub(super) fleet: Fleet,
    volumes: Vec<Volume>,
    pub(super) table: Table,
}

impl Cluster {
    /// Starts one node, and prepares two more. The calling thread needs its own mount namespace.
    pub(super) fn start(trial: &Trial) -> Result<Self> {
        let options = Options {
            nodes: 0,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let mut volumes = Vec::new();
        let spec = VolumeSpec {
            bytes: 16 << 30,
            backing: Backing::FaultDisk,
            ..VolumeSpec::default()
        };
        for _ in 0..3 {
            let number = fleet.make()?;
            let node = fleet.node(number);
            let volume = Volume::create(Namespace::plain()?, Path::new(IMAGES), &node.name, spec)?;
            fs::create_dir(volume.path().join("data"))?;
            symlink(volume.path().join("data"), node.data())?;
            volumes.push(volume);
        }
        fleet.init(0)?;
        fleet.start_all(&[0])?;
        fleet.wait_members()?;
        let columns = vec![
            "Requests",
            "MiB",
            "Device time, s",
            "÷ sequential",
            "Elapsed, s",
        ];
        let table = Table {
            columns,
            rows: Vec::new(),
        };
        Ok(Self {
            fleet,
            volumes,
            table,
        })
    }

    /// Drops everything that the kernel has cached of a stopped node's volume.
    pub(super) fn remount(&mut self, node: usize) -> Result<()> {
        self.volumes[node].unmount()?;
        self.volumes[node].mount()
    }

    /// Kills a node, and joins it again with an empty volume, without starting it.
    pub(super) fn replace_volume(&mut self, node: usize) -> Result<()> {
        self.fleet.kill(node);
        let volume = &mut self.volumes[node];
        volume.unmount()?;
        volume.format()?;
        volume.mount()?;
        fs::create_dir(volume.path().join("data"))?;
        self.fleet.join(node)
    }

    /// Returns the size of a node's blobs on disk.
    pub(super) fn stored_bytes(&self, node: usize) -> Result<u64> {
        Ok(self.fleet.metric(node, "weir_store_bytes", "blobs")? as u64)
    }

    /// Runs `work` with an empty page cache, and adds a row for the busiest device. If `work`
    /// returns a number of bytes, the row compares the device time with a sequential transfer of
    /// that size.
    pub(super) fn measure(
        &mut self,
        name: &str,
        device: Device,
        work: impl FnOnce(&mut Fleet) -> Result<Option<u64>>,
    ) -> Result<()> {
        for volume in &self.volumes {
            for (file, _) in volume.files(Path::new("data"))? {
                // The node may have deleted the file.
                let _ = volume.uncache(&file);
            }
            volume.model(device)?;
        }
        let started = Instant::now();
        let sequential = work(&mut self.fleet)?.map(|bytes| device.transfer_time(bytes));
        let elapsed = started.elapsed();
        let mut usages = Vec::new();
        for volume in &self.volumes {
            usages.push(volume.disk_status()?.usage);
            volume.lift()?;
        }
        self.fleet
            .trial()
            .step(format!("{name}: {elapsed:.1?}, {usages:.2?}"));
        let usage = usages
            .into_iter()
            .max_by_key(|usage| usage.busy)
            .unwrap_or_default();
        let cells = vec![
            usage.requests.to_string(),
            number(usage.bytes as f64 / MIB as f64),
            number(usage.busy.as_secs_f64()),
            number(sequential.map(|duration| usage.busy.div_duration_f64(duration))),
            number(elapsed.as_secs_f64()),
        ];
        self.table.rows.push((name.into(), cells));
        Ok(())
    }
}
