//! Paces the replication of pushes to learners, so that the number of messages per push does not
//! grow with the cluster.
//!
//! openraft sends each entry, and then its commit, to every node immediately. But only voters are
//! needed to commit a push, and only the proposer waits to apply it. So the leader holds such a
//! message for any other learner until that learner's next heartbeat is due, and sends it instead
//! of the heartbeat. Entries appended in the meantime share the next message.
//!
//! A learner is not paced while it forwards proposals, requests read barriers or is catching up. No
//! learner is paced just after an entry that is not a push.
//!
//! To Raft this looks like a slow link, so safety does not depend on it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use openraft::{EntryPayload, raft::AppendEntriesRequest};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};
use weir_metadata::{Command, placement::NODE_LIMIT};

use crate::types::{LogId, TypeConfig};

/// Maximum number of learners in a cluster that does not pace them, because that would save little.
pub(super) const UNPACED_LEARNERS: usize = 2;
/// Maximum time that a message is held, if no heartbeat is due earlier.
const MAX_HOLD: Duration = Duration::from_millis(200);
/// How long pacing is suspended after a node has needed entries promptly.
const EXPEDITE_FOR: Duration = Duration::from_millis(200);

/// The messages that the leader is holding back from learners. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Pacing {
    // A blocking mutex: held for map operations only.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// One sender for each node with a held message. Dropping the sender releases the message.
    held: BTreeMap<u64, oneshot::Sender<()>>,
    expedited_until: BTreeMap<u64, Instant>,
    all_expedited_until: Option<Instant>,
}

impl Pacing {
    /// Waits until a message with entries or a commit index may be sent. Returns `true` if it was
    /// held.
    pub(super) async fn wait(
        &self,
        to: u64,
        is_paced: bool,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> bool {
        let mut payloads = request.entries.iter().map(|entry| &entry.payload);
        let has_only_pushes = payloads.all(|payload| {
            matches!(payload, EntryPayload::Normal(proposal)
                if matches!(proposal.command.inner(), Command::Publish(_)))
        });
        if is_catching_up(request) {
            return false;
        }
        if !has_only_pushes {
            self.expedite_all();
            return false;
        }
        is_paced && self.hold(to).await
    }

    async fn hold(&self, to: u64) -> bool {
        let (release, released) = oneshot::channel();
        {
            let mut state = self.state.lock();
            let own = state.expedited_until.get(&to).copied();
            if Some(Instant::now()) < own.max(state.all_expedited_until) {
                return false;
            }
            state.held.insert(to, release);
        }
        let _ = timeout(MAX_HOLD, released).await;
        true
    }

    /// Releases the message held for `node`. Returns `false` if there is none.
    pub(super) fn release(&self, node: u64) -> bool {
        let held = self.state.lock().held.remove(&node);
        held.is_some_and(|release| !release.is_closed())
    }

    /// Briefly suspends pacing for `node`, because it is waiting for entries.
    pub(super) fn expedite(&self, node: u64) {
        let mut state = self.state.lock();
        if state.expedited_until.len() > NODE_LIMIT {
            // Clear the map, so that nodes that have left do not accumulate.
            state.expedited_until.clear();
        }
        let until = Instant::now() + EXPEDITE_FOR;
        state.expedited_until.insert(node, until);
        state.held.remove(&node);
    }

    fn expedite_all(&self) {
        let mut state = self.state.lock();
        state.all_expedited_until = Some(Instant::now() + EXPEDITE_FOR);
        state.held.clear();
    }
}

/// Returns `true` if committed entries remain to be sent after this message.
pub(super) fn is_catching_up(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    last_log_id(request) < request.leader_commit
}

/// Returns the ID of the last entry that a node has once it has accepted this message.
pub(super) fn last_log_id(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_held_message_replaces_one_heartbeat() {
        let pacing = Pacing::default();
        let mut held = pin!(pacing.hold(1));
        assert!(poll!(&mut held).is_pending());
        assert!(!pacing.release(2));
        assert!(pacing.release(1));
        assert!(poll!(&mut held).is_ready());
        assert!(!pacing.release(1));
        assert!(pacing.hold(1).await, "it is sent without a heartbeat too");
        assert!(!pacing.release(1), "a heartbeat would be skipped for it");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_waits_gets_its_messages_at_once() {
        let pacing = Pacing::default();
        let mut one = pin!(pacing.hold(1));
        let mut other = pin!(pacing.hold(2));
        assert!(poll!(&mut one).is_pending() && poll!(&mut other).is_pending());
        pacing.expedite(1);
        assert!(poll!(&mut one).is_ready() && poll!(&mut other).is_pending());
        assert!(!pacing.hold(1).await);
        pacing.expedite_all();
        assert!(poll!(&mut other).is_ready());
        assert!(!pacing.hold(3).await);
        sleep(EXPEDITE_FOR).await;
        assert!(pacing.hold(1).await);
    }
}
