//! Lists small blobs in disk order, for a node that copies many of them.
//!
//! A scan visits the segments from the newest to the oldest, and each from its beginning. So it
//! ends even while clients write, and a node that fills up has the most useful blobs by then.

use weir_core::{SlotSet, blob::ScanPage};

use crate::{index::Index, layout::Location, segments::Segments};

/// Maximum number of blobs in a page, which then takes about 450 KiB as a message.
const MAX_PAGE_BLOBS: usize = 8 << 10;

/// Returns the page at `position`, which covers at most one segment. Blocks.
pub(super) fn page(
    index: &Index,
    segments: &Segments,
    slots: &SlotSet,
    position: u64,
    now: u32,
) -> ScanPage {
    let Some(segment) = segments.at_or_before(!(position >> 32) as u32) else {
        return ScanPage::default();
    };
    let moment = index.moment(now);
    let floor = index.lease_floor(now);
    let mut entries = segments
        .blobs_in(index, &segment)
        .into_iter()
        .filter(|entry| {
            position_of(entry.extent.location) >= position && slots.contains(entry.digest().slot())
        });
    let listed = entries.by_ref().take(MAX_PAGE_BLOBS);
    let blobs = listed
        .map(|entry| entry.lease_state.held(entry.digest(), moment, floor))
        .collect();
    // Segments are numbered from 1.
    let older = Location::at(segment.number - 1, 0);
    let next = entries.next().map_or(older, |entry| entry.extent.location);
    ScanPage {
        blobs,
        next: Some(position_of(next)),
    }
}

/// Converts a location to a number that grows in the course of a scan.
fn position_of(location: Location) -> u64 {
    u64::from(!location.segment) << 32 | u64::from(location.offset)
}
