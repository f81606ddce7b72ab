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
    layout::Location,
    lease_state::LeaseGrant,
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
    index.each_lease_state(|state| newest = newest.max(state.load().pass));
    if newest == 0 {
        return Ok(());
    }
    // The newest pass may not have finished, so marks of the previous pass count too.
    let oldest = (newest - 1).max(1);
    let grace = LeaseGrant::until(lease_end(clock.now(), GRACE_SECONDS));
    index.each_lease_state(|lease_state| {
        if lease_state.take_mark() >= oldest {
            lease_state.extend_lease(grace);
        }
    });
    let checkpointer = Checkpointer::new(volume, clock, index, leases);
    let written = checkpointer.write_without_journal(Location::at(segments.next(), 0));
    written
        .map_err(|error| OpenError::io("cannot reset the retention marks")(io::Error::other(error)))
}
