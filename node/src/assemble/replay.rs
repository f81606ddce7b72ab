//! The cluster states that a node may enforce on clients.
//!
//! A node that is new, or has lost its state, replays the log, and with it every state that the
//! cluster has had: also those from before it was secured, or before a token was revoked.

use std::sync::Arc;

use tokio::sync::watch;
use weir_core::{NodeId, task::spawn};
use weir_state::ClusterState;

use crate::data_dir::{Boots, DataDir};

type States = watch::Receiver<Arc<ClusterState>>;

/// Returns `states`. On such a node, the state stays empty until it records the present start.
pub(super) fn without_replay(states: States, data: &DataDir, boots: &Boots) -> States {
    let me = data.identity().node;
    let is_member = states.borrow().members.contains_key(&me);
    match is_member || (boots.has_taken_part() && data.has_applied_state()) {
        true => states,
        false => from_start_on(states, me, boots.start().boot),
    }
}

fn from_start_on(mut states: States, me: NodeId, boot: u64) -> States {
    let (sender, receiver) = watch::channel(Arc::default());
    spawn(async move {
        let mut is_current = false;
        loop {
            let state = states.borrow_and_update().clone();
            is_current |= state.members.get(&me).is_some_and(|it| it.boot == boot);
            if is_current {
                sender.send_replace(state);
            }
            if states.changed().await.is_err() {
                return;
            }
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;
    use weir_auth::tls::ClusterCa;
    use weir_core::ClusterId;
    use weir_state::testing::states::{node, state_of};

    use super::*;
    use crate::data_dir::{Origin, STATE};

    #[tokio::test(start_paused = true)]
    async fn a_new_node_enforces_no_state_from_before_its_start() {
        let (dir, me) = (tempfile::tempdir().unwrap(), node(2));
        let ca = ClusterCa::create().unwrap();
        DataDir::create(dir.path(), ClusterId(1), me, "n2", Origin::Joined, &ca).unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let mut boots = data.begin_boot().unwrap();
        let (alone, joined) = (state_of(&["a"], 3, 2), state_of(&["a", "b"], 3, 2));
        let mut started = ClusterState::clone(&joined);
        started.members.get_mut(&me).unwrap().boot = boots.start().boot;

        let states = watch::Sender::new(Arc::<ClusterState>::default());
        let enforced = without_replay(states.subscribe(), &data, &boots);
        for (state, is_enforced) in [
            (&alone, false),
            (&joined, false),
            (&Arc::new(started), true),
            // As after its removal.
            (&alone, true),
        ] {
            states.send_replace(Arc::clone(state));
            sleep(Duration::from_millis(1)).await;
            let expected = match is_enforced {
                true => Arc::clone(state),
                false => Arc::default(),
            };
            assert_eq!(*enforced.borrow(), expected);
        }

        // After a restart, a node serves blobs by its last state without waiting for a leader.
        let restarted = |state: &Arc<ClusterState>, boots: &Boots| {
            let states = watch::channel(Arc::clone(state)).1;
            *without_replay(states, &data, boots).borrow() == *state
        };
        assert!(restarted(&joined, &boots));
        assert!(!restarted(&alone, &boots));
        boots.announced().unwrap();
        assert!(!restarted(&alone, &boots), "it has lost its state");
        std::fs::write(data.subfolder(STATE).unwrap().join("rows"), "").unwrap();
        assert!(restarted(&alone, &boots));
    }
}
