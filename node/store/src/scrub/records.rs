//! Groups adjacent records, so that the scrub can read them in one call.

use std::collections::VecDeque;

use weir_core::Digest;

use crate::layout::Extent;

/// Maximum number of bytes that one step reads, unless a single record is longer.
const STEP_BYTES: u64 = 1 << 20;

/// Removes and returns as many records from the front of `waiting` as fit into one read.
pub(super) fn take_group(waiting: &mut VecDeque<(Extent, Digest)>) -> Vec<(Extent, Digest)> {
    let mut group: Vec<(Extent, Digest)> = Vec::new();
    while let Some((next, _)) = waiting.front() {
        if let Some((first, _)) = group.first()
            && next.range().end - first.range().start > STEP_BYTES
        {
            break;
        }
        group.extend(waiting.pop_front());
    }
    group
}
