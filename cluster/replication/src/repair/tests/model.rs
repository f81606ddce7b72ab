//! Repair plan alone, over a model of some nodes with any content.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use weir_core::{
    Digest, NodeId,
    blob::{Held, OfferVerdict, Summaries, Version},
};
use weir_metadata::{
    ClusterState,
    placement::view::View,
    testing::states::{epoch_of, state_of},
};

use crate::repair::{
    peer_summaries::{ComparisonCache, PeerSummaries, SparseSummaries},
    plan::{self, BATCH_BLOBS, BATCH_BYTES, Comparison},
    surplus::{self, SurplusCopies},
};

type Content = BTreeMap<NodeId, BTreeSet<Digest>>;

struct Model {
    state: Arc<ClusterState>,
    views: BTreeMap<NodeId, View>,
    content: Content,
    compared: BTreeMap<NodeId, ComparisonCache>,
    declined: BTreeSet<(NodeId, Digest)>,
    fetched: BTreeSet<(NodeId, Digest)>,
}

fn held(digest: Digest) -> Held {
    Held {
        digest,
        idle_seconds: 0,
        lease_seconds: 0,
        pass: 0,
    }
}

fn summaries_of(blobs: &BTreeSet<Digest>) -> SparseSummaries {
    let mut summaries = Summaries::empty(Version::default());
    for digest in blobs {
        summaries.slots[digest.slot().index()].add(digest);
    }
    SparseSummaries::of(&summaries)
}

impl Model {
    fn others(&self, me: NodeId) -> PeerSummaries {
        let others = self.content.iter().filter(|(node, _)| **node != me);
        others
            .map(|(node, blobs)| (*node, Arc::new(summaries_of(blobs))))
            .collect()
    }

    /// Runs one round of a node; `true` if anything changed.
    fn round(&mut self, me: NodeId) -> bool {
        let fetched = self.compare_and_fetch(me);
        let dropped = self.drop_surplus(me);
        fetched || dropped
    }

    fn compare_and_fetch(&mut self, me: NodeId) -> bool {
        let view = &self.views[&me];
        let others = self.others(me);
        let own = summaries_of(&self.content[&me]);
        let plan = plan::comparisons(view, &own, &others, &self.compared[&me]);
        let mut changed = false;
        for batch in plan::batches(plan, Comparison::entries) {
            let list = |node: NodeId| -> Vec<Held> {
                let asked = batch
                    .iter()
                    .filter(|c| node == me || c.members.contains(&node));
                let slots: BTreeSet<_> = asked.map(|c| c.slot).collect();
                let blobs = self.content[&node]
                    .iter()
                    .filter(|d| slots.contains(&d.slot()));
                blobs.copied().map(held).collect()
            };
            let lists: BTreeMap<_, _> = others.keys().map(|node| (*node, list(*node))).collect();
            let declines = |blob: &Held| self.declined.contains(&(me, blob.digest));
            let found = plan::compare_lists(view, &batch, &list(me), &lists, declines);
            for transfer in plan::transfers(found.wanted) {
                let bytes: u64 = transfer
                    .blobs
                    .iter()
                    .map(|wanted| wanted.blob.digest.size)
                    .sum();
                assert!(transfer.is_stream() || bytes <= BATCH_BYTES);
                assert!(transfer.blobs.len() <= BATCH_BLOBS);
                for wanted in transfer.blobs {
                    let digest = wanted.blob.digest;
                    assert!(self.content[&transfer.from].contains(&digest), "not there");
                    assert!(view.owns(me, digest), "not owned");
                    assert!(self.fetched.insert((me, digest)), "fetched twice");
                    self.content.get_mut(&me).unwrap().insert(digest);
                    changed = true;
                }
            }
            let after = summaries_of(&self.content[&me]);
            for Comparison { slot, members, .. } in &batch {
                for member in members {
                    let pair = [others[member].summary(*slot), after.summary(*slot)];
                    let declined = found.declined.contains(slot);
                    self.compared
                        .get_mut(&me)
                        .unwrap()
                        .record(*member, *slot, pair, declined);
                }
            }
        }
        // Looking again finds nothing more.
        let own = summaries_of(&self.content[&me]);
        let left = plan::comparisons(view, &own, &others, &self.compared[&me]);
        assert_eq!(left, []);
        changed
    }

    fn drop_surplus(&mut self, me: NodeId) -> bool {
        let view = &self.views[&me];
        let own = summaries_of(&self.content[&me]);
        let offers = surplus::offers(view, &own, &self.others(me), |_| false);
        let slots: BTreeSet<_> = offers.iter().map(|offer| offer.slot).collect();
        let blobs = self.content[&me]
            .iter()
            .filter(|d| slots.contains(&d.slot()));
        let mut copies = SurplusCopies::new(view, blobs.copied().map(held).collect());
        let verdict = |owner: NodeId, digest: Digest| {
            if self.content[&owner].contains(&digest) {
                OfferVerdict::Holds
            } else if self.declined.contains(&(owner, digest)) {
                OfferVerdict::Declines
            } else {
                OfferVerdict::Wants
            }
        };
        for (owner, places) in copies.offers(view) {
            let digests = places.iter().map(|place| copies.blobs()[*place].digest);
            let verdicts: Vec<_> = digests.map(|digest| verdict(owner, digest)).collect();
            copies.record(view, owner, &places, &verdicts);
        }
        let needless = copies.droppable(view);
        for blob in &needless {
            let digest = blob.digest;
            assert!(!view.owns(me, digest), "dropped by an owner");
            for owner in view.owners(digest) {
                assert_ne!(
                    verdict(owner, digest),
                    OfferVerdict::Wants,
                    "dropped while wanted"
                );
            }
        }
        for blob in &needless {
            self.content.get_mut(&me).unwrap().remove(&blob.digest);
        }
        !needless.is_empty()
    }
}

/// Digests in only a few slots, so that each slot has several.
fn digest(rng: &mut StdRng) -> Digest {
    let mut hash: [u8; 32] = rng.random();
    hash[0] = rng.random_range(0..8) * 32;
    hash[1] = 0;
    let size = match rng.random_range(0..10) {
        0 => rng.random_range(1 << 20..8 << 20),
        _ => rng.random_range(1..1 << 20),
    };
    Digest {
        hash,
        size,
        ..Digest::EMPTY
    }
}

fn run(seed: u64, state: &Arc<ClusterState>, view: &View) {
    let mut rng = StdRng::seed_from_u64(seed);
    let nodes: Vec<NodeId> = state.members.keys().copied().collect();
    let view_of = |node: &NodeId| (*node, View::from_state(*node, state, Some(view)));
    let mut model = Model {
        state: Arc::clone(state),
        views: nodes.iter().map(view_of).collect(),
        content: nodes.iter().map(|node| (*node, BTreeSet::new())).collect(),
        compared: nodes
            .iter()
            .map(|node| (*node, ComparisonCache::default()))
            .collect(),
        declined: BTreeSet::new(),
        fetched: BTreeSet::new(),
    };
    let mut all = BTreeSet::new();
    for _ in 0..200 {
        let digest = digest(&mut rng);
        all.insert(digest);
        for _ in 0..rng.random_range(1..4) {
            let node = nodes[rng.random_range(0..nodes.len())];
            model.content.get_mut(&node).unwrap().insert(digest);
        }
        if rng.random_bool(0.05) {
            let node = nodes[rng.random_range(0..nodes.len())];
            model.declined.insert((node, digest));
        }
    }
    let lacking_at_first: usize = all
        .iter()
        .map(|digest| {
            let lacks = |owner: &NodeId| {
                !model.content[owner].contains(digest)
                    && !model.declined.contains(&(*owner, *digest))
            };
            view.owners(*digest).filter(lacks).count()
        })
        .sum();
    let mut order = nodes;
    loop {
        order.shuffle(&mut rng);
        let mut changed = false;
        for node in &order {
            changed |= model.round(*node);
        }
        if !changed {
            break;
        }
    }
    assert!(
        model.fetched.len() <= lacking_at_first,
        "seed {seed}: moved what was not lacking"
    );
    for digest in &all {
        for (node, blobs) in &model.content {
            let owns = view.owns(*node, *digest);
            let may_lack = model.declined.contains(&(*node, *digest));
            if blobs.contains(digest) {
                assert!(owns, "seed {seed}: {digest} left on {node:?}")
            } else {
                assert!(
                    !owns || may_lack,
                    "seed {seed}: {digest} lacking on {node:?}"
                )
            }
        }
    }
    assert!(model.state.members.len() > 2);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn any_content_ends_up_on_its_owners_and_each_copy_moves_once() {
        let three = state_of(&["a", "b", "c"], 3, 2);
        let six = state_of(&["a", "b", "c", "a", "b", "c"], 3, 2);
        let changed = epoch_of(&six, &[1, 2, 3, 5]);
        for state in [three, six, changed] {
            let view = View::from_state(NodeId(1), &state, None);
            for seed in 0..8 {
                run(seed, &state, &view);
            }
        }
    }

    /// An owner whose volume was fenced responded that it wants blobs that it holds. When it
    /// reopens with the same content, they are offered again. Otherwise they are offered again only
    /// when the content changes.
    #[test]
    #[ignore = "long"]
    fn an_owner_that_starts_again_is_offered_the_same_again() {
        let state = epoch_of(&state_of(&["a", "b", "c", "d"], 3, 2), &[1, 2, 3]);
        let me = NodeId(4);
        let view = View::from_state(me, &state, None);
        let own = summaries_of(&BTreeSet::from([Digest::of(b"blob")]));
        let opened = |opened| {
            let mut summaries = own.clone();
            summaries.version.opened = opened;
            Arc::new(summaries)
        };
        let mut others: PeerSummaries = (1..=3).map(|id| (NodeId(id), opened(id))).collect();
        let told = surplus::offers(&view, &own, &others, |_| false);
        assert_eq!(told.len(), 1);
        let not_told = |others: &PeerSummaries| {
            surplus::offers(&view, &own, others, |offer| told.contains(offer))
        };
        assert_eq!(not_told(&others), []);
        others.insert(NodeId(2), opened(20));
        let again = not_told(&others);
        assert_eq!(again.len(), 1, "{again:?}");
    }

    #[test]
    #[ignore = "long"]
    fn the_mark_waits_for_every_member_and_every_slot() {
        let state = state_of(&["a", "b", "c"], 3, 2);
        let view = View::from_state(NodeId(1), &state, None);
        let reached = |ids: &[u64]| -> PeerSummaries {
            let empty = Arc::new(summaries_of(&BTreeSet::new()));
            ids.iter()
                .map(|id| (NodeId(*id), Arc::clone(&empty)))
                .collect()
        };
        assert!(plan::may_mark_handoff(&view, &reached(&[2, 3]), 0));
        assert!(!plan::may_mark_handoff(&view, &reached(&[2, 3]), 1));
        assert!(!plan::may_mark_handoff(&view, &reached(&[2]), 0));
        let outside = View::from_state(NodeId(3), &epoch_of(&state, &[1, 2]), None);
        assert!(!plan::may_mark_handoff(&outside, &reached(&[1, 2]), 0));
    }
}
