//! Removal of retention marks when a node leaves a lost cluster with `--keep-blobs`.
//!
//! The next cluster counts its retention passes from 1, so a mark of the old one would keep a
//! blob for as many passes as that had made.

use std::{path::Path, sync::Arc};

use weir_cluster::journal::disk::RealDisk;

use super::{
    StoreConfig,
    core::Core,
    index::{
        Index, Location, checkpoint,
        clock::lease_end,
        retention::{AtomicRetention, LeaseGrant},
    },
    leases::marker,
    recovery,
    volume::Volume,
};
use crate::open_files::OpenFiles;

/// Lease of what was kept, in which rules and pins can be restored: a week.
const GRACE_SECONDS: u32 = 7 * 24 * 60 * 60;

/// Replaces the marks of retention passes by a lease. The store must not be open. Blocks.
pub(crate) fn end_marks(config: StoreConfig, folder: &Path) -> anyhow::Result<()> {
    config.check()?;
    let volume = Volume::new(Arc::new(RealDisk::new(folder)), &config);
    let mut core = Core::new(config, volume, OpenFiles::of_process());
    recovery::create_folders(&core)?;
    recovery::recover(&mut core)?;
    let mut newest: u32 = 0;
    each_retention(&core.index, |it| newest = newest.max(it.load().pass));
    if newest == 0 {
        return Ok(());
    }
    // The newest pass may not have ended: then the one before it counts as well.
    let oldest = (newest - 1).max(1);
    let grace = LeaseGrant::until(lease_end(core.clock.now(), GRACE_SECONDS));
    each_retention(&core.index, |retention| {
        if retention.take_mark() >= oldest {
            retention.extend_lease(grace);
        }
    });
    // The journal has marks, too. Once it is closed, the checkpoint begins an empty one.
    core.leases.close();
    marker::remove(&*core.volume.disk)?;
    let position = Location {
        segment: core.segments.next(),
        offset: 0,
    };
    checkpoint::write(&core, position)?;
    Ok(())
}

fn each_retention(index: &Index, mut visit: impl FnMut(&AtomicRetention)) {
    index.each_shard(|shard| {
        for entry in shard.small.iter() {
            visit(&entry.retention);
        }
        for entry in &shard.large {
            visit(&entry.retention);
        }
    });
}
