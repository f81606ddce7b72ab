//! Cluster time: the median of the voters' wall clocks.
//!
//! Every response between Raft nodes carries the responder's clock, so a leader knows the clocks of
//! a majority as soon as it is elected. It writes the median into each time-dependent command, and
//! reports it to its followers.
//!
//! The tempting alternative is to use the leader's own clock. Then one machine set to the wrong
//! year would expire every timed pin as soon as it was elected. Cluster time is not forced to be
//! monotonic either, because a single jump into the future could then never be corrected.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::clock::WallClock;
use weir_metadata::ClusterTime;

/// Maximum difference from another node's clock, in seconds, at which the local clock is used
/// instead. Remote readings are rounded and delayed, so a correct local clock is more precise.
const TOLERANCE_SECONDS: u64 = 5;

/// The local wall clock and the latest readings of other nodes' clocks. Clones share the readings.
#[derive(Clone)]
pub(crate) struct Clocks {
    me: u64,
    own: WallClock,
    // A blocking mutex: held for map operations only.
    readings: Arc<Mutex<Readings>>,
}

#[derive(Default)]
struct Readings {
    /// The latest clock reading of each node. A dead node still counts, because its last reading
    /// keeps advancing.
    nodes: BTreeMap<u64, Reading>,
    /// The cluster time that a leader last reported.
    leader: Option<Reading>,
}

/// A reading of another clock, advanced by this node's monotonic clock.
#[derive(Clone, Copy)]
struct Reading {
    unix_seconds: u64,
    at: Instant,
}

impl Reading {
    fn new(unix_seconds: u64) -> Self {
        let at = Instant::now();
        Self { unix_seconds, at }
    }

    fn now(self, own: u64) -> u64 {
        let now = self
            .unix_seconds
            .saturating_add(self.at.elapsed().as_secs());
        if now.abs_diff(own) <= TOLERANCE_SECONDS {
            own
        } else {
            now
        }
    }
}

impl Clocks {
    pub(crate) fn new(me: u64, own: WallClock) -> Self {
        let readings = Arc::default();
        Self { me, own, readings }
    }

    pub(crate) fn own(&self) -> u64 {
        (self.own)()
    }

    pub(crate) fn record(&self, node: u64, unix_seconds: u64) {
        let reading = Reading::new(unix_seconds);
        self.readings.lock().nodes.insert(node, reading);
    }

    pub(crate) fn record_leader(&self, cluster_time: u64) {
        self.readings.lock().leader = Some(Reading::new(cluster_time));
    }

    /// Returns the cluster time as a follower sees it, or `None` if no leader has reported it yet.
    pub(crate) fn as_follower(&self) -> Option<u64> {
        let leader = self.readings.lock().leader;
        leader.map(|reading| reading.now(self.own()))
    }

    /// Returns the cluster time as the leader computes it: the lower and upper median of the clocks
    /// of `voters`.
    pub(crate) fn as_leader(&self, voters: impl Iterator<Item = u64>) -> ClusterTime {
        let own = self.own();
        let readings = self.readings.lock();
        let others = voters.filter(|id| *id != self.me);
        let others = others.filter_map(|id| Some(readings.nodes.get(&id)?.now(own)));
        let mut times: Vec<u64> = others.chain([own]).collect();
        times.sort_unstable();
        ClusterTime {
            earliest: times[(times.len() - 1) / 2],
            latest: times[times.len() / 2],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW: u64 = 1_000_000;

    fn time(own: u64, others: &[u64]) -> (u64, u64) {
        let clocks = Clocks::new(0, Arc::new(move || own));
        for (id, clock) in (1..).zip(others) {
            clocks.record(id, *clock);
        }
        // Node 9 is not a voter.
        clocks.record(9, 0);
        let time = clocks.as_leader(0..5);
        (time.earliest, time.latest)
    }

    #[tokio::test(start_paused = true)]
    async fn one_wrong_clock_does_not_move_cluster_time() {
        for wrong in [0, 2 * NOW] {
            assert_eq!(time(wrong, &[NOW, NOW]), (NOW, NOW));
            assert_eq!(time(NOW, &[wrong, NOW]), (NOW, NOW));
            assert_eq!(time(wrong, &[NOW, NOW, NOW]), (NOW, NOW));
            let either = (wrong.min(NOW), wrong.max(NOW));
            assert_eq!(time(NOW, &[wrong]), either);
        }
        assert_eq!(time(NOW, &[NOW - 2, NOW - 1]), (NOW, NOW), "tolerance");
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_with_a_wrong_clock_keeps_the_leaders_time() {
        let clocks = Clocks::new(0, Arc::new(|| 0));
        assert_eq!(clocks.as_follower(), None);
        clocks.record_leader(NOW);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(clocks.as_follower(), Some(NOW + 60));
    }
}
