//! Hides outdated cluster states from access control while the log is replayed.
//!
//! A node that is new or has lost its state replays the log, and so passes through every state that
//! the cluster has had. That includes states from before the cluster was secured or a token was
//! revoked, which must not be enforced.

use std::sync::Arc;

use tokio::sync::watch;
use weir_core::{NodeId, task::spawn};
use weir_metadata::ClusterState;

use crate::data_dir::{Boots, DataDir, DataDirError};

type States = watch::Receiver<Arc<ClusterState>>;

/// Returns a watch on the cluster state that hides a replay. On a node that is replaying the log,
/// the state stays empty until it records the boot at which the replay began, or a later one.
pub(super) fn without_replay(
    states: States,
    data: &DataDir,
    boots: &mut Boots,
) -> Result<States, DataDirError> {
    let me = data.identity().node;
    if !states.borrow().members.contains_key(&me) {
        if !boots.has_taken_part() {
            return Ok(from_any_of(vec![boots.start().boot], states, me));
        }
        if !data.has_applied_state() {
            boots.record_lost_state()?;
        }
    }
    Ok(match boots.since_lost_state() {
        Some(starts) => from_any_of(starts.to_vec(), states, me),
        None => states,
    })
}

fn from_any_of(starts: Vec<u64>, mut states: States, me: NodeId) -> States {
    let records_start = move |state: &ClusterState| {
        let member = state.members.get(&me);
        member.is_some_and(|member| starts.contains(&member.boot))
    };
    if records_start(&states.borrow()) {
        return states;
    }
    let (sender, receiver) = watch::channel(Arc::default());
    spawn(async move {
        let mut is_current = false;
        loop {
            let state = states.borrow_and_update().clone();
            is_current |= records_start(&state);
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
    use weir_metadata::testing::states::{node, state_of};

    use super::*;
    use crate::data_dir::{Origin, STATE};

    #[tokio::test(start_paused = true)]
    async fn a_node_enforces_no_state_that_it_only_replays() {
        let dir = tempfile::tempdir().unwrap();
        let me = node(2);
        let ca = ClusterCa::create().unwrap();
        DataDir::create(dir.path(), ClusterId(1), me, "n2", Origin::Joined, &ca).unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let mut boots = data.begin_boot().unwrap();
        let alone = state_of(&["a"], 3, 2);
        let joined = state_of(&["a", "b"], 3, 2);
        let recording = |boots: &Boots| {
            let mut state = ClusterState::clone(&joined);
            state.members.get_mut(&me).unwrap().boot = boots.start().boot;
            Arc::new(state)
        };
        let started = recording(&boots);

        let states = watch::Sender::new(Arc::<ClusterState>::default());
        let enforced = without_replay(states.subscribe(), &data, &mut boots).unwrap();
        for (state, is_enforced) in [
            (&alone, false),
            (&joined, false),
            (&started, true),
            // This is the state after the node's removal.
            (&alone, true),
        ] {
            states.send_replace(Arc::clone(state));
            sleep(Duration::from_millis(1)).await;
            let expected = if is_enforced {
                Arc::clone(state)
            } else {
                Arc::default()
            };
            assert_eq!(*enforced.borrow(), expected);
        }

        // After a restart, a node serves blobs according to its last known state, without waiting
        // for a leader.
        let restart = |state: &Arc<ClusterState>| {
            let mut boots = data.begin_boot().unwrap();
            let states = watch::channel(Arc::clone(state)).1;
            let enforced = without_replay(states, &data, &mut boots).unwrap();
            let is_enforced = *enforced.borrow() == *state;
            (is_enforced, boots)
        };
        assert!(restart(&joined).0);
        assert!(!restart(&alone).0);
        boots.announced().unwrap();
        let rows = data.subfolder(STATE).unwrap().join("rows");
        std::fs::write(&rows, "").unwrap();
        assert!(restart(&alone).0, "only its cache of the state is lost");

        std::fs::remove_file(&rows).unwrap();
        assert!(!restart(&alone).0, "it has lost its state");
        std::fs::write(&rows, "").unwrap();
        assert!(!restart(&alone).0, "it is restarted early in the replay");
        let (is_enforced, boots) = restart(&started);
        assert!(!is_enforced, "it is restarted late in the replay");
        assert!(restart(&recording(&boots)).0, "it has caught up");
    }
}
