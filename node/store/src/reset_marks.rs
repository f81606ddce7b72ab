//! Removal of retention marks when a node leaves a lost cluster with `--keep-blobs`.
//!
//! The next cluster numbers its retention passes from 1, so a mark from the old cluster would
//! protect a blob for as many passes as the old cluster had run.

use std::{io, path::Path, sync::Arc};

use weir_core::disk::{RealDisk, open_files::OpenFiles};

use crate::{
    checkpoint::Checkpointer,
    clock::lease_end,
    config::StoreConfig,
    error::OpenError,
    index::Index,
    layout::Location,
    lease_state::{AtomicLeaseState, LeaseGrant},
    leases::marker,
    recovery::{Recovered, recover},
    volume::Volume,
};

/// The lease that replaces a retention mark. A week leaves time to restore rules and pins.
const GRACE_SECONDS: u32 = 7 * 24 * 60 * 60;

/// Replaces all retention marks with a lease. The store must not be open. Blocks.
pub fn reset_retention_marks(config: &StoreConfig, directory: &Path) -> Result<(), OpenError> {
    config.check()?;
    let volume = Arc::new(Volume::new(Arc::new(RealDisk::new(directory)), config));
    let Recovered {
        clock,
        index,
        segments,
        leases,
        ..
    } = recover(config, &volume, OpenFiles::of_process().segments)?;
    let mut newest: u32 = 0;
    each_lease_state(&index, |it| newest = newest.max(it.load().pass));
    if newest == 0 {
        return Ok(());
    }
    // The newest pass may not have finished, so marks of the previous pass count too.
    let oldest = (newest - 1).max(1);
    let grace = LeaseGrant::until(lease_end(clock.now(), GRACE_SECONDS));
    each_lease_state(&index, |lease_state| {
        if lease_state.take_mark() >= oldest {
            lease_state.extend_lease(grace);
        }
    });
    // The journal also contains marks. Once it is closed, the checkpoint starts an empty one.
    leases.close();
    let doing = "cannot reset the retention marks";
    marker::remove(&*volume.disk).map_err(OpenError::io(doing))?;
    let checkpointer = Checkpointer::new(volume, clock, index, leases);
    let written = checkpointer.write(Location::at(segments.next(), 0));
    written.map_err(|error| OpenError::io(doing)(io::Error::other(error)))?;
    Ok(())
}

fn each_lease_state(index: &Index, mut visit: impl FnMut(&AtomicLeaseState)) {
    index.each_shard(|shard| {
        for entry in shard.small.iter() {
            visit(&entry.lease_state);
        }
        for entry in &shard.large {
            visit(&entry.lease_state);
        }
    });
}
