//! Keeps the old values of retained refs pullable after a push has replaced them.
//!
//! Such blobs lose their retention mark, and may not have been used for years, so they would be the
//! first to be evicted. A mark or a lease would keep them, but would let a bad writer fill the store
//! until it rejects uploads. So they only count as recently used, and are evicted last.

use std::{sync::Weak, time::Duration};

use tokio::time::Instant;
use weir_core::{Error, background::Task, throttle::DutyCycle};
use weir_metadata::{
    history::{Event, Lane, REPLACED_VALUE_SECONDS},
    leader_loop::{LeaderLoop, Turn},
    records::{Record, RecordKey},
};

use super::Refs;

/// Interval at which the leader checks for new history entries. Until then, the retention mark
/// still protects their blobs.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Interval at which all old values are marked as recently used again.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3_600);

const PAGE_ENTRIES: usize = 32;

/// Duty cycle that limits the task to a tenth of the time.
const PACE: DutyCycle = DutyCycle::new(9.0, Duration::from_secs(60));

impl Refs {
    /// Marks the old values in one page of [`Lane::Retained`] as recently used, starting after the
    /// position `after`. Returns the last position of the page, or `None` if it is empty.
    pub(crate) async fn touch_replaced(&self, after: u64) -> Result<Option<u64>, Error> {
        let after = RecordKey::Entry(Lane::Retained, after);
        let mut last = None;
        for row in self
            .cluster
            .consensus
            .applied_records(Some(&after), PAGE_ENTRIES)
            .await?
        {
            let (RecordKey::Entry(Lane::Retained, position), Record::Entry(entry)) = row else {
                break;
            };
            last = Some(position);
            if let Event::Ref { old: Some(old), .. } = &entry.event
                && self.cluster.now().saturating_sub(entry.at) < REPLACED_VALUE_SECONDS
                && let Err(error) = self.retention.touch(old).await
            {
                tracing::debug!(%error, id = entry.id, "cannot renew the old value of a ref");
            }
        }
        Ok(last)
    }
}

/// Renews the old values while this node is the leader. Ends when the admin listener is dropped.
pub(crate) async fn keep_in_background(weak: Weak<Refs>, task: Task) {
    let mut position = 0;
    let mut begun = Instant::now();
    let mut turns = LeaderLoop::new(weak, POLL_INTERVAL);
    while let Some(Turn { job, .. }) = turns.next().await {
        let page_begun = Instant::now();
        if let Ok(Some(last)) = task.run(job.touch_replaced(position)).await {
            position = last;
            turns.pause(PACE.pause(page_begun.elapsed()));
        } else if begun.elapsed() >= RENEWAL_INTERVAL {
            (position, begun) = (0, Instant::now());
            turns.pause(Duration::ZERO);
        }
    }
}
