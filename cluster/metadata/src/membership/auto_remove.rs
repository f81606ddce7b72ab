//! Automatic removal of permanently dead members.
//!
//! This is disabled unless `auto_remove_after` is set. A removal moves all of the node's data, so
//! it happens only when a dead node is the most likely explanation:
//!
//! - Silence is counted only while this node is the leader, on its monotonic clock and in small
//!   steps, because a leader that was suspended has not heard from anyone either.
//! - If members in two zones became silent at about the same time ([`CORRELATION_WINDOW`]), neither
//!   is removed: a network partition or a fault of this node is more likely. Members that became
//!   silent far apart are assumed to have failed independently.
//! - A member with the last copy of a slot is never removed. In each live epoch, every slot must
//!   have another responding owner with a working volume.
//! - At least a write quorum of responding owners must remain.
//! - A joining member that owns nothing is not removed, since nothing waits for it.
//!
//! Waiting until no handoff is in progress would not work, because a handoff waits for every
//! member's report, including those of dead members.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use weir_core::NodeId;

use crate::{
    MemberStatus,
    placement::{failure_impact::last_copies, view::View},
};

/// Maximum time that one observation adds to a member's silence. A leader makes ten observations
/// per second.
const MAX_PER_OBSERVATION: Duration = Duration::from_secs(1);

/// Members of different zones that become silent within this time are assumed to share a cause. A
/// network partition silences nodes within seconds, and a fault that spreads between zones, such as
/// a bad rollout, takes minutes.
const CORRELATION_WINDOW: Duration = Duration::from_secs(600);

/// How long each unresponsive member has been silent, as observed by the leader.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Silence {
    since: BTreeMap<NodeId, Duration>,
}

impl Silence {
    /// Adds the time since the last observation to the silence of each member in `silent`, and
    /// resets all others.
    pub fn observe(&mut self, silent: &BTreeSet<NodeId>, after: Duration) {
        self.since.retain(|id, _| silent.contains(id));
        for id in silent {
            *self.since.entry(*id).or_default() += after.min(MAX_PER_OBSERVATION);
        }
    }

    #[must_use]
    pub fn of(&self, id: NodeId) -> Duration {
        self.since.get(&id).copied().unwrap_or_default()
    }

    /// Returns `true` if any member has been silent for at least `limit`.
    #[must_use]
    pub fn lasts(&self, limit: Duration) -> bool {
        self.since.values().any(|since| *since >= limit)
    }
}

/// Chooses the member to remove now, if any. Copies on `unusable` members, which respond but have
/// no working volume, do not count. Iterates over all slots of all live epochs.
#[must_use]
pub fn to_remove(view: &View, silence: &Silence, unusable: &BTreeSet<NodeId>) -> Option<NodeId> {
    let state = view.state();
    let limit = state.settings.auto_remove_after()?;
    let silent: BTreeMap<_, _> = silence
        .since
        .iter()
        .filter_map(|(id, since)| Some((*id, (*since, view.member(*id)?))))
        .filter(|(id, _)| view.may_hold(*id))
        .collect();
    let is_out = |id: &NodeId| silent.contains_key(id) || unusable.contains(id);
    let members = state.members.iter();
    let left = members
        .filter(|(id, member)| member.status == MemberStatus::Active && !is_out(id))
        .count();
    if left < state.settings.write_quorum.max(1) as usize {
        return None;
    }
    let died_alone = |since: Duration, zone: &str| {
        let mut others = silent.values().filter(|(_, other)| other.zone != zone);
        others.all(|(other, _)| other.abs_diff(since) > CORRELATION_WINDOW)
    };
    let mut dead: Vec<_> = silent
        .iter()
        .filter(|(_, (since, member))| *since >= limit && died_alone(*since, &member.zone))
        .map(|(id, (since, _))| (*since, *id))
        .collect();
    // The one that died first is removed first.
    dead.sort_unstable_by(|a, b| b.cmp(a));
    let placed = view.placements().iter().flat_map(|p| p.nodes());
    let unavailable: BTreeSet<_> = placed
        .filter(|id| is_out(id) || view.member(*id).is_none())
        .collect();
    let dead = dead.into_iter().map(|(_, id)| id);
    let mut removable = dead.filter(|id| last_copies(view.placements(), *id, &unavailable) == 0);
    removable.next()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        ClusterState,
        testing::states::{epoch_of, node, state_of},
    };

    const AFTER: u32 = 3_600;

    /// Returns a state with members 1, 2, … in these zones, and automatic removal after an hour.
    fn state(zones: &[&str], replicas: u32) -> ClusterState {
        let mut state = ClusterState::clone(&state_of(zones, replicas, replicas.min(2)));
        state.settings.auto_remove_seconds = AFTER;
        state
    }

    /// Builds a `Silence` from pairs of a member and its seconds of silence.
    fn silent(since: &[(u64, u32)]) -> Silence {
        let since = since.iter();
        let since = since.map(|(id, s)| (node(*id), Duration::from_secs((*s).into())));
        Silence {
            since: since.collect(),
        }
    }

    fn removed(state: &ClusterState, since: &[(u64, u32)]) -> Option<u64> {
        let view = View::from_state(node(1), &Arc::new(state.clone()), None);
        to_remove(&view, &silent(since), &BTreeSet::new()).map(|id| id.0)
    }

    #[test]
    fn one_dead_member_is_removed_when_its_time_is_up() {
        let three = state(&["a", "b", "c"], 3);
        assert_eq!(removed(&three, &[(2, AFTER - 1)]), None);
        assert_eq!(removed(&three, &[(2, AFTER)]), Some(2));
        let mut off = three.clone();
        off.settings.auto_remove_seconds = 0;
        assert_eq!(removed(&off, &[(2, 10 * AFTER)]), None);
        let two = state(&["a", "b"], 3);
        assert_eq!(removed(&two, &[(2, AFTER)]), None, "one is no write quorum");
    }

    #[test]
    fn members_of_two_zones_are_removed_only_if_they_died_apart() {
        let six = state(&["a", "b", "c", "a", "b", "c"], 3);
        let long = 2 * AFTER;
        for other in [long, long - 30, long + 500, 0] {
            let together = other.abs_diff(long) <= 600;
            let expected = if together { None } else { Some(2) };
            assert_eq!(removed(&six, &[(2, long), (3, other)]), expected, "{other}");
        }
        let one_zone = [(2, long), (5, long)];
        assert!(removed(&six, &one_zone).is_some(), "one of them at a time");
    }

    /// The handoff waits for the dead member, so the removal must not wait for it.
    #[test]
    fn a_handoff_under_way_holds_no_removal_up() {
        let six = state(&["a", "b", "c", "a", "b", "c"], 3);
        let moving = epoch_of(&six, &[1, 2, 3, 4, 5]);
        assert_eq!(removed(&moving, &[(2, AFTER)]), Some(2));
    }

    #[test]
    fn nobody_is_removed_with_the_last_copies() {
        let single = state(&["a", "b", "c"], 1);
        assert_eq!(removed(&single, &[(2, AFTER)]), None);
        let pairs = state(&["a", "b", "c", "d", "e"], 2);
        let died_apart = [(2, 3 * AFTER), (3, AFTER)];
        assert_eq!(removed(&pairs, &died_apart), None);
        assert_eq!(removed(&pairs, &died_apart[..1]), Some(2));
        // The first is gone, and its blobs have not moved from the others yet.
        let mut moving = ClusterState::clone(&epoch_of(&pairs, &[1, 3, 4, 5]));
        moving.members.remove(&node(2));
        assert_eq!(removed(&moving, &[(3, AFTER)]), None);
        moving.epochs.remove(0);
        assert_eq!(removed(&moving, &[(3, AFTER)]), Some(3));
    }

    #[test]
    fn copies_on_a_volume_that_is_out_of_use_do_not_count() {
        let pairs = state(&["a", "b", "c", "d", "e"], 2);
        let view = View::from_state(node(1), &Arc::new(pairs), None);
        let removed = |unusable| to_remove(&view, &silent(&[(2, AFTER)]), &unusable);
        assert_eq!(removed(BTreeSet::new()), Some(node(2)));
        assert_eq!(removed(BTreeSet::from([node(3)])), None);
    }

    #[test]
    fn a_member_that_never_owned_anything_is_left_alone() {
        let mut six = state(&["a", "b", "c", "a", "b", "c"], 3);
        six.epochs[0].nodes.remove(&node(6));
        six.members.get_mut(&node(6)).unwrap().status = MemberStatus::Joining;
        assert_eq!(removed(&six, &[(6, 2 * AFTER)]), None);
        assert_eq!(removed(&six, &[(2, AFTER), (6, AFTER)]), Some(2));
    }

    #[test]
    fn a_leader_that_slept_holds_it_against_nobody() {
        let dead = BTreeSet::from([NodeId(2)]);
        let mut silence = Silence::default();
        silence.observe(&dead, Duration::from_secs(3_600));
        assert_eq!(silence.of(NodeId(2)), MAX_PER_OBSERVATION);
        silence.observe(&BTreeSet::new(), Duration::from_secs(1));
        assert_eq!(silence, Silence::default(), "it responded");
    }
}
