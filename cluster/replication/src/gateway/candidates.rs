//! Chooses the nodes that store a blob's copies, and decides when a blob is certainly absent.
//!
//! This module is pure. Both decisions depend on an order that writers and readers share: the
//! owners in ring order, then the fallback replicas in ring order ([`View::fallbacks`]).

use weir_core::{Digest, Error, NodeId};
use weir_metadata::placement::view::{Holders, View};

use super::{epoch_retry::newer_epoch, quorum_error::quorum_error};

/// Chooses the next node to write a blob to: an untried owner, then a fallback replica, with dead
/// nodes last. `alive` lists the nodes that hold the blob or may still store it.
///
/// If those nodes span too few zones for the quorum, a live node in another zone is preferred. The
/// tempting alternative, plain ring order, would put all fallback replicas in one zone although
/// other zones are available.
#[must_use]
pub(crate) fn next_writer(
    view: &View,
    digest: Digest,
    tried: &[NodeId],
    alive: &[NodeId],
    is_dead: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let owners = view.owners(digest);
    let candidates = owners.chain(view.fallbacks(digest));
    let untried = candidates.filter(|node| !tried.contains(node));
    let (living, dead): (Vec<_>, Vec<_>) = untried.partition(|node| !is_dead(*node));
    let mut zones: Vec<_> = alive.iter().map(|node| view.zone_number(*node)).collect();
    zones.sort_unstable();
    zones.dedup();
    let further = |node: &&NodeId| !zones.contains(&view.zone_number(**node));
    let wanted = if zones.len() < view.quorum_size(digest).zones() {
        living.iter().find(further)
    } else {
        None
    };
    wanted.or(living.first()).or(dead.first()).copied()
}

/// Chooses the first nodes to write a blob to: its owners, with each dead owner replaced by a live
/// node where possible.
#[must_use]
pub(crate) fn first_writers(
    view: &View,
    digest: Digest,
    is_dead: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let (mut writers, dead): (Vec<_>, Vec<_>) =
        view.owners(digest).partition(|owner| !is_dead(*owner));
    for owner in dead {
        let next = next_writer(view, digest, &writers, &writers, &is_dead);
        writers.push(next.unwrap_or(owner));
    }
    writers
}

/// Returns the error for a read that found the blob on no node: NOT_FOUND if its absence is
/// certain, and otherwise a quorum error.
///
/// Absence is certain if every current and former owner responded that it has no copy, and fewer
/// fallback replicas than the write quorum failed to respond. A durable blob that no owner holds
/// was written to at least W fallback replicas while all owners were down, so one of those would
/// have responded. A single failed fallback replica therefore does not turn every miss into an
/// error.
///
/// If an owner has permanently left, the write quorum may have been that owner and a single
/// fallback replica, so any failed fallback makes the result indeterminate. This lasts as long as
/// the epoch that includes the owner, which ends once every fallback replica has handed off its
/// blobs.
///
/// Absence is never certain if a node is at a newer epoch, whose owners `holders` may not include.
#[must_use]
pub fn absence(
    digest: Digest,
    holders: &Holders,
    write_quorum: usize,
    failed: Vec<(NodeId, Error)>,
) -> Error {
    let owns = |node: &NodeId| holders.owners.contains(node) || holders.former.contains(node);
    let owner_failed = failed.iter().any(|(node, _)| owns(node));
    // A node that is neither an owner nor a fallback has left the cluster since it was queried.
    let is_fallback = |node: &NodeId| holders.fallbacks.contains(node) && !owns(node);
    let fallbacks_failed = failed.iter().filter(|(node, _)| is_fallback(node)).count();
    let enough = if holders.owner_left { 1 } else { write_quorum };
    let is_outdated = holders.owners.is_empty() || newer_epoch(&failed).is_some();
    if is_outdated || owner_failed || fallbacks_failed >= enough {
        return quorum_error("read blob", 1, 0, failed);
    }
    Error::NotFound(digest)
}

#[cfg(test)]
mod tests {
    use weir_metadata::testing::states::{node, state_of};

    use super::*;

    fn view_of(zones: &[&str]) -> View {
        View::from_state(node(1), &state_of(zones, 3, 2), None)
    }

    #[test]
    fn owners_come_first_and_each_node_once() {
        let view = view_of(&["a", "b", "c", "a", "b"]);
        let digest = Digest::of(b"blob");
        let mut tried = Vec::new();
        while let Some(next) = next_writer(&view, digest, &tried, &tried, |_| false) {
            tried.push(next);
        }
        let mut expected: Vec<_> = view.owners(digest).collect();
        expected.extend(view.fallbacks(digest));
        assert_eq!(tried, expected);
        assert_eq!(tried.len(), 5);
        // A dead node is only tried when no other is left.
        let dead = expected[1];
        let mut tried = Vec::new();
        while let Some(next) = next_writer(&view, digest, &tried, &tried, |node| node == dead) {
            tried.push(next);
        }
        expected.remove(1);
        expected.push(dead);
        assert_eq!(tried, expected);
    }

    #[test]
    fn living_nodes_are_written_to_in_the_place_of_dead_owners() {
        let view = view_of(&["a", "b", "c", "a", "b"]);
        let digest = Digest::of(b"blob");
        let owners: Vec<_> = view.owners(digest).collect();
        assert_eq!(first_writers(&view, digest, |_| false), owners);
        let fallbacks = view.fallbacks(digest);
        let one_dead = first_writers(&view, digest, |node| node == owners[0]);
        assert_eq!(one_dead, [owners[1], owners[2], fallbacks[0]]);
        // If too few nodes are alive, the owners are used anyway.
        let mut all_dead = first_writers(&view, digest, |_| true);
        all_dead.sort_unstable();
        let mut expected = owners.clone();
        expected.sort_unstable();
        assert_eq!(all_dead, expected);
    }

    #[test]
    fn a_zone_that_is_lacking_comes_before_ring_order() {
        let view = view_of(&["a", "a", "a", "b", "b", "c"]);
        for seed in 0..200_u32 {
            let digest = Digest::of(&seed.to_be_bytes());
            let owners: Vec<_> = view.owners(digest).collect();
            let alive = &owners[..1];
            let next = next_writer(&view, digest, &owners, alive, |_| false).unwrap();
            assert_ne!(view.zone(next), view.zone(alive[0]), "{digest}");
            let others_dead = |node| view.zone(node) != view.zone(alive[0]);
            let next = next_writer(&view, digest, &owners, alive, others_dead).unwrap();
            let living = view.fallbacks(digest).into_iter();
            let living = living.filter(|node| !others_dead(*node)).count();
            assert_eq!(living > 0, !others_dead(next), "{digest}");
        }
    }

    #[test]
    fn not_found_is_said_only_when_it_is_true() {
        let holders = Holders {
            owners: vec![node(1), node(2)],
            former: vec![node(3)],
            fallbacks: vec![node(4), node(5)],
            owner_left: false,
        };
        let digest = Digest::of(b"absent");
        let down = |ids: &[u64]| -> Vec<(NodeId, Error)> {
            let cause = || "refused".to_owned();
            ids.iter()
                .map(|id| node(*id))
                .map(|node| {
                    (
                        node,
                        Error::Unreachable {
                            node,
                            cause: cause(),
                        },
                    )
                })
                .collect()
        };
        for (failed, absent) in [
            (&[][..], true),
            (&[4], true),
            (&[4, 5], false),
            (&[1], false),
            (&[3], false),
            // These nodes have left the cluster.
            (&[8, 9], true),
        ] {
            let error = super::absence(digest, &holders, 2, down(failed));
            let reported = matches!(error, Error::NotFound(_));
            assert_eq!(reported, absent, "{failed:?} down: {error}");
        }
        // The quorum of a blob may have been the owner that left and one fallback replica.
        let left = Holders {
            owner_left: true,
            ..holders
        };
        for (failed, absent) in [(&[][..], true), (&[4], false), (&[8], true)] {
            let error = super::absence(digest, &left, 2, down(failed));
            let reported = matches!(error, Error::NotFound(_));
            assert_eq!(reported, absent, "{failed:?} down, an owner left: {error}");
        }
        let nobody = super::absence(digest, &Holders::default(), 2, Vec::new());
        assert!(matches!(nobody, Error::NoQuorum(_)), "{nobody}");
    }
}
