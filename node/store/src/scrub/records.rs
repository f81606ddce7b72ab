//! Groups of records that the scrub reads at once.

use std::collections::VecDeque;

use weir_core::Digest;

use crate::layout::Extent;

/// Bytes that a step reads at most, but for a record that is longer.
const STEP_BYTES: u64 = 1 << 20;

/// Takes as many records from the front as are read at once.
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
