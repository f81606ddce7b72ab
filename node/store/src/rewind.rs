//! Sets store time back before it runs out. This happens at a start, once in several decades.

use std::sync::Arc;

use weir_core::Error;

use crate::{
    checkpoint::Checkpointer, clock::TIME_MAX, layout::Location, leases::marker,
    recovery::Recovered, scrub, uptime, volume::Volume,
};

/// The store time from which a start sets the clock back: 51 years, which leaves 17 more.
pub(crate) const DUE: u32 = TIME_MAX / 4 * 3;

/// The number of seconds by which the clock is set back. Ages of up to 17 years are preserved.
const SECONDS: u32 = TIME_MAX / 2;

/// Returns `true` if the clock should be set back, and all leases are known.
pub(crate) fn is_due(Recovered { time, index, .. }: &Recovered) -> bool {
    *time >= DUE && index.lease_floor(*time) <= *time
}

/// Writes a checkpoint in which all times are earlier. The store must be recovered again after it.
pub(crate) fn rewind(volume: Arc<Volume>, recovered: Recovered) -> Result<(), Error> {
    let Recovered {
        clock,
        index,
        segments,
        leases,
        ..
    } = recovered;
    // These files contain store times too, and a store works without them.
    for path in [uptime::PATH, scrub::STATE_PATH] {
        let removed = marker::remove_at(&*volume.disk, path);
        removed.map_err(|error| Error::io("cannot remove a file", error))?;
    }
    clock.rewind(SECONDS);
    index.each_lease_state(|state| state.rewind(SECONDS));
    index.restore_lease_floor(0, 0);
    let checkpointer = Checkpointer::new(volume, clock, index, leases);
    checkpointer.write_without_journal(Location::at(segments.next(), 0))
}
