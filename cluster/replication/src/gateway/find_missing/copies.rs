//! Presence checks for readers, which only need one copy of each blob.
//!
//! The owners are queried as for `FindMissingBlobs`, so all their leases are renewed. But once
//! every blob has been seen, the search does not wait for dead or unresponsive nodes.

use std::sync::Arc;

use weir_core::{
    Digest,
    blob::{Copies, Lease},
};

use super::{GatewayState, Goal, MESSAGE_DIGESTS, Search, find_slice};

/// Returns the result for a failed search, in which every blob is unseen. Reads may still work:
/// unlike lease renewals, they need neither a current epoch nor a writable disk.
fn unknown(digests: &[Digest]) -> Copies {
    Copies::lacking((0..).take(digests.len()).collect())
}

pub(in crate::gateway) async fn find_copies(
    gateway: &Arc<GatewayState>,
    digests: &[Digest],
    lease: Lease,
) -> Copies {
    if gateway.ready_view().await.is_alone() {
        let missing = gateway.local.find_missing(digests, lease).await;
        return missing.map_or_else(|_| unknown(digests), Copies::lacking);
    }
    let mut all = Copies::default();
    let firsts = (0_u32..).step_by(MESSAGE_DIGESTS);
    for (slice, first) in digests.chunks(MESSAGE_DIGESTS).zip(firsts) {
        let found = find_slice(gateway, slice, lease, Goal::AnyCopy, |search| {
            Ok(search.copies())
        })
        .await;
        let found = found.unwrap_or_else(|_| unknown(slice));
        let shift = |index: &u32| first + index;
        all.unseen.extend(found.unseen.iter().map(shift));
        all.repairable.extend(found.repairable.iter().map(shift));
        all.has_scarce |= found.has_scarce;
    }
    all
}

impl Search<'_> {
    /// Returns `true` if the search can stop: only dead nodes are pending, or every blob has been
    /// seen and the hedge delay has passed. After the straggler timeout, a response from any owner
    /// is enough, since a read can still look for the blob. At least one response is required, or a
    /// busy cluster would read whole closures.
    pub(super) fn has_enough_for_a_read(&self, hedged: bool, is_late: bool) -> bool {
        let mut open = self.messages.iter().filter(|message| message.open);
        open.all(|message| message.to_dead)
            || hedged && self.undecided().all(|tally| tally.quorum.acks() > 0)
            || is_late && self.undecided().all(|tally| tally.owner_responses > 0)
    }

    fn copies(&self) -> Copies {
        let mut copies = Copies::default();
        for (index, tally) in (0..).zip(&self.tallies) {
            if tally.decided.unwrap_or_else(|| tally.is_present()) {
                continue;
            }
            copies.has_scarce |= tally.quorum.acks() > 0;
            match tally.quorum.acks() {
                0 => copies.unseen.push(index),
                acks if acks < usize::from(tally.responses) => copies.repairable.push(index),
                _ => {}
            }
        }
        copies
    }
}
