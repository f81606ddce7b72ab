//! Selection of Raft voters, and admission of starting nodes.
//!
//! This module is pure policy, which `raft::membership` executes. The rules for voters, in order of
//! priority:
//!
//! - There are at most `MOST_VOTERS`, and an odd number unless that would leave out a zone. An
//!   even number tolerates no more failures than one voter fewer.
//! - There are at least three while three members could vote. A draining member keeps voting until
//!   another can replace it.
//! - Voters are spread over zones, so that with three or more zones no zone has a majority.
//! - Current voters stay, since every change is a risk.
//!
//! # Two members
//!
//! In a two-member cluster, one member votes and the other is a learner. Two voters would store
//! each change on two disks before acknowledging it, but the death of either would stop the cluster
//! permanently: not even the dead node's removal could be committed. A single voter fully survives
//! the loss of the other node, and losing its own disk loses only what had not reached the learner.
//!
//! The cluster therefore never drops to one voter early. While a third member is in the node table,
//! whether joining or leaving, two voters remain two. Only removing the third member reduces them
//! to one.

mod auto_remove;
mod check_in;
pub mod labels;

use std::collections::{BTreeMap, BTreeSet};

pub use auto_remove::{Silence, to_remove};
pub use check_in::{CheckIn, Start};

use weir_core::NodeId;

use crate::{ClusterState, MemberStatus, apply::is_next_boot};

/// Maximum number of voters. Five tolerate the loss of any two, and more would only slow down every
/// write.
pub(crate) const MOST_VOTERS: usize = 5;

/// Minimum number of voters that tolerates the loss of one.
const MIN_VOTERS: usize = 3;

/// Chooses the voters among the members, preferring those in `able`, which are keeping up with the
/// log. `present` is the current set of voters. Draining members stop voting once others can
/// replace them. A current voter that is not in `able` stays unless a better candidate exists.
#[must_use]
pub fn choose_voters(
    state: &ClusterState,
    present: &BTreeSet<NodeId>,
    able: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let staying = state
        .members
        .iter()
        .filter(|(id, member)| member.status != MemberStatus::Draining && able.contains(id));
    let draining_vote = staying.count() < MIN_VOTERS;
    let mut by_zone: BTreeMap<&str, Vec<(Rank, NodeId)>> = BTreeMap::new();
    for (id, member) in &state.members {
        let rank = Rank {
            unable: !able.contains(id),
            draining: member.status == MemberStatus::Draining,
            newcomer: !present.contains(id),
        };
        // A draining member that does not vote yet is not made a voter.
        let may_stay = !rank.draining || (draining_vote && !rank.newcomer && !rank.unable);
        if may_stay && (!rank.unable || !rank.newcomer) {
            by_zone.entry(&member.zone).or_default().push((rank, *id));
        }
    }
    for zone in by_zone.values_mut() {
        zone.sort();
    }
    let candidates: usize = by_zone.values().map(Vec::len).sum();
    let mut wanted = odd(candidates.min(MOST_VOTERS));
    let voting = by_zone.values().flatten();
    let voting = voting.filter(|(rank, _)| !rank.newcomer).count();
    if candidates == 2 && voting == 2 && state.members.len() > 2 {
        // A third member is joining or leaving.
        wanted = 2;
    }
    loop {
        let chosen = pick(&by_zone, wanted);
        let max_per_zone = by_zone
            .values()
            .map(|zone| zone.iter().filter(|(_, id)| chosen.contains(id)).count())
            .max()
            .unwrap_or(0);
        let needless = by_zone.len() >= 3 && wanted > 3 && 2 * max_per_zone > wanted;
        if !needless {
            return chosen;
        }
        // One zone would hold a majority; fewer voters spread better.
        wanted -= 2;
    }
}

/// Picks `wanted` members in rounds. Each round takes the best remaining member of every zone, in
/// order of rank.
fn pick(by_zone: &BTreeMap<&str, Vec<(Rank, NodeId)>>, wanted: usize) -> BTreeSet<NodeId> {
    let mut chosen = BTreeSet::new();
    for round in 0.. {
        let mut in_round: Vec<_> = by_zone
            .values()
            .filter_map(|zone| zone.get(round))
            .collect();
        let remaining = wanted - chosen.len();
        if in_round.is_empty() || remaining == 0 {
            break;
        }
        in_round.sort();
        chosen.extend(in_round.into_iter().take(remaining).map(|(_, id)| *id));
    }
    chosen
}

/// Decides the response to the check-in of a node that has just started. `record` is given if this
/// node is a leader with a majority.
#[must_use]
pub fn check_in(
    state: &ClusterState,
    node: NodeId,
    start: &Start,
    record: Option<LeaderRecord>,
) -> CheckIn {
    if state.removed.contains(&node) {
        return CheckIn::Removed;
    }
    let announced = state.members.get(&node).map_or(0, |member| member.boot);
    // A leader's state is current, so the boot that it knows is the last one.
    let is_unknown = !is_next_boot(announced, start.boot, &start.known_boots);
    if start.is_superseded_by(announced) || (is_unknown && record.is_some()) {
        let why = "the node has started since this copy was made".into();
        return CheckIn::Outdated { why };
    }
    let acknowledged = record.and_then(|record| record.acknowledged);
    match acknowledged {
        Some(index) if index > start.last_log_index => CheckIn::Outdated {
            why: format!(
                "its Raft log ends at entry {}, but it had entry {index} on disk before",
                start.last_log_index
            ),
        },
        _ => CheckIn::Welcome {
            by_leader: record.is_some(),
            version: state.version,
        },
    }
}

/// What the leader of a majority knows about another node's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LeaderRecord {
    /// Index of the last Raft log entry that is known to be on that node's disk.
    pub acknowledged: Option<u64>,
}

/// Rank of a member as a voter. Lower is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    unable: bool,
    draining: bool,
    newcomer: bool,
}

fn odd(count: usize) -> usize {
    count - usize::from(count > 0 && count.is_multiple_of(2))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::states::joining_member as member;

    fn state(zones: &[usize]) -> ClusterState {
        let mut state = ClusterState::default();
        for (index, zone) in zones.iter().enumerate() {
            let id = index as u64 + 1;
            let row = member(&format!("n{id}"), &format!("z{zone}"));
            state.members.insert(NodeId(id), row);
        }
        state
    }

    fn ids(numbers: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
        numbers.into_iter().map(NodeId).collect()
    }

    #[test]
    fn voters_are_odd_spread_and_kept() {
        let three = state(&[0, 1, 2]);
        let all = ids(1..=3);
        assert_eq!(choose_voters(&three, &ids([1]), &all), all);
        // Two nodes: one voter, as two survive no loss either.
        assert_eq!(
            choose_voters(&state(&[0, 1]), &ids([1]), &ids([1, 2])),
            ids([1])
        );
        // Six nodes in three zones: five voters, two zones with two of them.
        let six = state(&[0, 1, 2, 0, 1, 2]);
        assert_eq!(choose_voters(&six, &all, &ids(1..=6)).len(), 5);
        // A voter that is down stays while no other member can replace it …
        assert_eq!(choose_voters(&three, &all, &ids([1, 2])), all);
        // … and is replaced once a member in its zone can.
        assert_eq!(
            choose_voters(&state(&[0, 1, 2, 2]), &all, &ids([1, 2, 4])),
            ids([1, 2, 4])
        );
    }

    #[test]
    fn a_draining_voter_stays_until_another_can_take_its_place() {
        let mut four = state(&[0, 1, 2, 3]);
        let drain = |state: &mut ClusterState, id| {
            let row = state.members.get_mut(&NodeId(id)).unwrap();
            row.status = MemberStatus::Draining;
        };
        drain(&mut four, 3);
        let all = ids(1..=4);
        let three = ids(1..=3);
        // The fourth member before and after it has caught up.
        assert_eq!(choose_voters(&four, &three, &three), three);
        assert_eq!(choose_voters(&four, &three, &all), ids([1, 2, 4]));
        // A draining node that is not a voter never becomes one.
        let by_others = choose_voters(&four, &ids([1]), &three);
        assert_eq!(by_others, ids([1]));
        // With three nodes of which one drains, all three vote until it is removed.
        let mut last = state(&[0, 1, 2]);
        drain(&mut last, 2);
        assert_eq!(choose_voters(&last, &three, &three), three);
        last.members.remove(&NodeId(2));
        assert_eq!(choose_voters(&last, &three, &ids([1, 3])), ids([1]));
        // One of two drains: the other votes.
        let mut two = state(&[0, 1]);
        drain(&mut two, 1);
        assert_eq!(choose_voters(&two, &ids([1]), &ids([1, 2])), ids([2]));
    }

    #[test]
    fn two_voters_stay_two_while_a_third_is_on_its_way() {
        // The dead third was replaced by a node that has not caught up.
        let replaced = state(&[0, 1, 2]);
        let present = ids([1, 2, 9]);
        let able = ids([1, 2]);
        assert_eq!(choose_voters(&replaced, &present, &able), able);
        assert_eq!(choose_voters(&replaced, &able, &ids(1..=3)), ids(1..=3));
        // A growing cluster never goes from one voter to two.
        assert_eq!(choose_voters(&replaced, &ids([1]), &able), ids([1]));
    }

    proptest! {
        #[test]
        fn no_zone_has_a_majority_when_three_can_share(
            zones in proptest::collection::vec(0usize..4, 1..12),
            present in 0u64..4096,
            down in 0u64..4096,
        ) {
            let state = state(&zones);
            let of = |mask: u64| ids((1..=zones.len() as u64).filter(|id| mask >> id & 1 == 1));
            let present = of(present);
            let able = of(!down);
            let chosen = choose_voters(&state, &present, &able);
            prop_assert!(chosen.len() <= MOST_VOTERS);
            let two = chosen.len() == 2 && zones.len() > 2;
            prop_assert!(chosen.is_empty() || chosen.len() % 2 == 1 || two);
            prop_assert_eq!(chosen.is_empty(), able.union(&present).all(|id| !state.members.contains_key(id)));
            prop_assert!(chosen.iter().all(|id| able.contains(id) || present.contains(id)));
            // Choosing again changes nothing.
            prop_assert_eq!(&choose_voters(&state, &chosen, &able), &chosen);
            let zone = |id: &NodeId| zones[id.0 as usize - 1];
            let usable: BTreeSet<_> = able.union(&present).map(zone).collect();
            if usable.len() >= 3 && chosen.len() >= 3 {
                for of_zone in &usable {
                    let count = chosen.iter().filter(|id| zone(id) == *of_zone).count();
                    prop_assert!(2 * count < chosen.len(), "zone {of_zone} in {chosen:?}");
                }
            }
        }
    }
}
