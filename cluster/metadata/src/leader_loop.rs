//! The loop of background work that only the leader does.
//!
//! ```text
//! let mut turns = LeaderLoop::new(job, INTERVAL);
//! while let Some(Turn { job, state, .. }) = turns.next().await {
//!     if is_due(&state) && task.run(job.work()).await.is_err() {
//!         turns.pause(RETRY_PAUSE);
//!     }
//! }
//! ```
//!
//! A node may stop being the leader during its turn, so two nodes may do the same work at once. The
//! state machine rejects proposals that are out of date.

use std::{
    mem,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::sleep;
use weir_core::NodeId;

use crate::{
    ClusterState,
    consensus::{Consensus, Roles},
};

/// A component that has work for the leader.
pub trait LeaderJob {
    /// Returns this node, and its access to Raft.
    fn node(&self) -> (NodeId, &dyn Consensus);
}

/// Gives a job a turn at regular intervals while this node is the leader.
pub struct LeaderLoop<J> {
    job: Weak<J>,
    interval: Duration,
    pause: Duration,
}

/// What the leader saw when its turn began.
pub struct Turn<J> {
    pub job: Arc<J>,
    pub state: Arc<ClusterState>,
    pub roles: Roles,
}

impl<J: LeaderJob> LeaderLoop<J> {
    pub fn new(job: Weak<J>, interval: Duration) -> Self {
        Self {
            job,
            interval,
            pause: interval,
        }
    }

    /// Waits for the next turn. Returns `None` once the job has been dropped.
    pub async fn next(&mut self) -> Option<Turn<J>> {
        loop {
            sleep(mem::replace(&mut self.pause, self.interval)).await;
            let job = self.job.upgrade()?;
            let (me, consensus) = job.node();
            let roles = consensus.roles();
            if roles.leader == Some(me) {
                let state = consensus.state().borrow().clone();
                return Some(Turn { job, state, roles });
            }
        }
    }

    /// Makes the next turn wait for this time instead of the interval.
    pub fn pause(&mut self, pause: Duration) {
        self.pause = pause;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;
    use crate::{
        Settings,
        testing::{MemoryConsensus, member},
    };

    const INTERVAL: Duration = Duration::from_secs(2);

    impl LeaderJob for MemoryConsensus {
        fn node(&self) -> (NodeId, &dyn Consensus) {
            (NodeId(1), self)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_gets_turns_only_while_its_node_is_the_leader() {
        let members = vec![(NodeId(1), member(1))];
        let job = Arc::new(MemoryConsensus::founded(Settings::default(), members).unwrap());
        let mut turns = LeaderLoop::new(Arc::downgrade(&job), INTERVAL);
        let began = Instant::now();
        turns.pause(5 * INTERVAL);
        for intervals in [5, 6] {
            assert!(turns.next().await.is_some());
            assert_eq!(began.elapsed(), intervals * INTERVAL);
        }
        job.set_quorum(false);
        assert!(timeout(10 * INTERVAL, turns.next()).await.is_err());
        job.set_quorum(true);
        assert!(turns.next().await.is_some());
        drop(job);
        assert!(turns.next().await.is_none());
    }
}
