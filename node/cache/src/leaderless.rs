//! Time limits for lookups on a node that has no leader.
//!
//! Most elections end within a moment, so the first lookups wait for one. When it takes longer,
//! the quorum is probably lost, and a build with hundreds of lookups must not wait for each.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weir_core::{Error, types::error::QuorumError};
use weir_metadata::consensus::Consensus;

/// Time without a leader after which calls stop waiting for Raft.
const ELECTION_GRACE: Duration = Duration::from_millis(1_500);

/// Timeout for a lookup while there is no leader. Weir guarantees a miss within 2 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1_800);

/// Interval at which a waiting call checks for a leader. Calls that finish sooner never check.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// If two checks are further apart than this, the second starts a new outage, because there may
/// have been a leader in between.
const OUTAGE_GAP: Duration = Duration::from_secs(10);

/// Tracks how long this node has been without a leader. Clones share their state.
#[derive(Clone)]
pub(crate) struct Leaderless {
    consensus: Arc<dyn Consensus>,
    // A blocking mutex: held for a comparison, never across an await.
    outage: Arc<Mutex<Option<Outage>>>,
}

#[derive(Clone, Copy)]
struct Outage {
    began: Instant,
    last_seen: Instant,
}

impl Leaderless {
    pub(super) fn new(consensus: Arc<dyn Consensus>) -> Self {
        Self {
            consensus,
            outage: Arc::default(),
        }
    }

    /// Runs a call that needs Raft. Fails once there has been no leader for [`ELECTION_GRACE`].
    pub(super) async fn limit_raft_call(
        &self,
        call: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let give_up = self.wait(POLL_INTERVAL, ELECTION_GRACE);
        tokio::select! {
            biased;
            outcome = call => outcome,
            error = give_up => Err(error),
        }
    }

    /// Runs a lookup. Fails if it has taken [`LOOKUP_TIMEOUT`] and there is no leader, because the
    /// nodes that it waits for are then probably unreachable too.
    pub(super) async fn limit_lookup<T, E: From<Error>>(
        &self,
        lookup: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let give_up = self.wait(LOOKUP_TIMEOUT, Duration::ZERO);
        tokio::select! {
            biased;
            outcome = lookup => outcome,
            error = give_up => Err(error.into()),
        }
    }

    /// Waits for `delay`, and then until an outage has lasted for `length`.
    async fn wait(&self, delay: Duration, length: Duration) -> Error {
        sleep(delay).await;
        while self.outage_length().is_none_or(|so_far| so_far < length) {
            sleep(POLL_INTERVAL).await;
        }
        Error::NoQuorum(QuorumError {
            doing: "reach a leader",
            needed: 1,
            got: 0,
            causes: Vec::new(),
        })
    }

    fn outage_length(&self) -> Option<Duration> {
        let has_leader = self.consensus.roles().leader.is_some();
        let now = Instant::now();
        let mut outage = self.outage.lock();
        let ongoing = outage.filter(|outage| now < outage.last_seen + OUTAGE_GAP);
        *outage = (!has_leader).then(|| Outage {
            began: ongoing.map_or(now, |outage| outage.began),
            last_seen: now,
        });
        outage.map(|outage| now - outage.began)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::timeout;
    use weir_core::NodeId;
    use weir_metadata::testing::MemoryConsensus;

    use super::*;

    const GUARANTEED: Duration = Duration::from_secs(2);

    #[tokio::test(start_paused = true)]
    async fn only_the_first_lookups_wait_for_an_election() {
        let consensus = Arc::new(MemoryConsensus::empty(NodeId(1)));
        let leaderless = Leaderless::new(consensus.clone());
        let gives_up_within = async |limit| {
            let call = leaderless.limit_raft_call(pending());
            timeout(limit, call).await.is_ok()
        };
        assert!(!gives_up_within(10 * GUARANTEED).await, "it has a leader");
        consensus.set_quorum(false);
        assert!(gives_up_within(GUARANTEED).await);
        assert!(gives_up_within(2 * POLL_INTERVAL).await);
        sleep(OUTAGE_GAP).await;
        assert!(!gives_up_within(GUARANTEED / 2).await, "another election");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_is_cut_short_only_without_a_leader() {
        let consensus = Arc::new(MemoryConsensus::empty(NodeId(1)));
        let leaderless = Leaderless::new(consensus.clone());
        let lookup = || leaderless.limit_lookup(pending::<Result<(), Error>>());
        assert!(timeout(10 * GUARANTEED, lookup()).await.is_err());
        consensus.set_quorum(false);
        assert!(timeout(GUARANTEED, lookup()).await.unwrap().is_err());
    }
}
