//! Main loop of repair: compare, fetch, set the handoff mark, offer, wait.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream};
use rand::RngExt;
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};
use weir_core::{Error, NodeId, Slot, SlotSet, background::Task, blob::Inventory, entropy};
use weir_metadata::{Command, consensus::Consensus, placement::view::View};

use super::{
    RepairParts, backlog,
    offer::LastOffer,
    owner_notifier::OwnerNotifier,
    peer_summaries::{ComparisonCache, PeerSummaries, SparseSummaries},
    plan,
    progress::Progress,
    throttle::Throttle,
    triggers::{Triggers, Wakeup},
};
use crate::peer::Peers;

/// Capacity of the queue of slots in which this node was found to be missing a blob. Later rounds
/// find the slots that do not fit.
const MISSING_SLOTS_CAPACITY: usize = 1_024;
/// Maximum number of members that are queried concurrently.
const MAX_CONCURRENT_QUERIES: usize = 16;
/// Maximum number of members that an idle node queries per interval. In a larger cluster, idle
/// rounds are further apart, so that a node's traffic does not grow with the cluster.
const IDLE_MEMBERS_PER_INTERVAL: u32 = 30;
/// Delay after the first failed round. It doubles with each further failure, up to the interval.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval between rounds while copies are being moved or slots are deferred.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval after which declined blobs are considered again. It is also the maximum delay before
/// surplus blobs that an owner wanted are offered again. Both happen even if no summary has
/// changed, because summaries do not reflect ages and leases.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(3_600);

/// Result of a round.
#[derive(Default)]
pub(super) struct Round {
    /// Number of copies that were fetched or dropped.
    pub(super) moved: u64,
    /// `true` if a new epoch began during the round.
    pub(super) superseded: bool,
    /// Number of slots whose comparison is left to the next round.
    pub(super) deferred: usize,
    /// Number of slots that could not be compared or copied in full.
    pub(super) incomplete: usize,
    /// Number of this node's slots that may still be missing a blob.
    pub(super) unsettled: usize,
    /// Message of the round's first error.
    pub(super) trouble: Option<String>,
}

impl Round {
    pub(super) fn trouble(&mut self, message: impl FnOnce() -> String) {
        self.trouble.get_or_insert_with(message);
    }
}

/// State of the repair loop.
pub(super) struct Worker {
    pub(super) me: NodeId,
    pub(super) local: Arc<dyn Inventory>,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) consensus: Arc<dyn Consensus>,
    triggers: Triggers,
    pub(super) interval: Duration,
    pub(super) throttle: Throttle,
    pub(super) progress: Arc<Progress>,
    /// The last summaries received from each member, including members that no longer respond.
    cached_summaries: PeerSummaries,
    /// The slots that the cached summaries cover.
    queried_slots: SlotSet,
    own: Option<Arc<SparseSummaries>>,
    pub(super) compared: ComparisonCache,
    /// Slots whose blobs were offered and are wanted by some owner.
    pub(super) last_offers: BTreeMap<Slot, LastOffer>,
    /// Slots that the last round deferred or could not complete. The next round does not defer
    /// them.
    pub(super) differed: BTreeSet<Slot>,
    recheck_at: Instant,
}

impl Worker {
    /// Builds the loop, and the notifier that runs beside it.
    pub(super) fn new(
        parts: RepairParts,
        progress: Arc<Progress>,
        woken: Arc<Notify>,
    ) -> (Self, OwnerNotifier) {
        let (own, missing_slots) = mpsc::channel(MISSING_SLOTS_CAPACITY);
        let notifier = OwnerNotifier {
            me: parts.me,
            local: Arc::clone(&parts.local),
            peers: Arc::clone(&parts.peers),
            view: parts.view.clone(),
            reports: parts.lacking,
            own,
        };
        let worker = Self {
            me: parts.me,
            local: parts.local,
            peers: parts.peers,
            consensus: parts.consensus,
            triggers: Triggers::new(parts.view.clone(), parts.offers, missing_slots, woken),
            interval: parts.interval,
            throttle: Throttle::new(parts.foreground, parts.view),
            progress,
            cached_summaries: PeerSummaries::new(),
            queried_slots: SlotSet::new(),
            own: None,
            compared: ComparisonCache::default(),
            last_offers: BTreeMap::new(),
            differed: BTreeSet::new(),
            recheck_at: Instant::now() + RECHECK_INTERVAL,
        };
        (worker, notifier)
    }

    /// Runs until the node stops.
    pub(super) async fn run(mut self, task: Task) {
        let mut failures = 0;
        // The first round compares everything.
        let mut wakeup = Wakeup {
            woken: true,
            ..Wakeup::default()
        };
        loop {
            let run = task.begin();
            let round = self.round(&wakeup).await;
            run.end(round.trouble.as_ref());
            if round.superseded {
                continue;
            }
            failures = match round.trouble {
                Some(_) => failures + 1,
                None => 0,
            };
            let next_wakeup = self.triggers.wait(self.next_wait(&round, failures)).await;
            let Some(next_wakeup) = next_wakeup else {
                return;
            };
            wakeup = next_wakeup;
        }
    }

    /// Returns the delay before the next round.
    ///
    /// A round that moved copies does not count as a failure, even if it had errors. Backing off
    /// after each source that was too busy to respond would leave a node without its copies for a
    /// while after the load has ended.
    ///
    /// The delay has jitter, because nodes that started together would otherwise always run their
    /// rounds at the same time.
    fn next_wait(&self, round: &Round, failures: u32) -> Duration {
        let jitter = entropy::rng().random_range(0.8..1.2);
        let wait = match failures {
            _ if round.moved > 0 && round.incomplete > 0 => RETRY_DELAY,
            _ if round.moved > 0 || round.deferred > 0 => ACTIVE_INTERVAL,
            0 if self.progress.report().settled => return self.idle_interval().mul_f64(jitter),
            0 => self.interval,
            _ => RETRY_DELAY * 2_u32.saturating_pow(failures - 1).min(1 << 16),
        };
        wait.min(self.interval).mul_f64(jitter)
    }

    /// Returns the interval after a round that found everything settled.
    fn idle_interval(&self) -> Duration {
        let members = self.cached_summaries.len() as u32;
        self.interval * members.max(IDLE_MEMBERS_PER_INTERVAL) / IDLE_MEMBERS_PER_INTERVAL
    }

    /// Runs one round.
    async fn round(&mut self, wakeup: &Wakeup) -> Round {
        let began = Instant::now();
        let view = self.triggers.current_view();
        let mut round = Round::default();
        if view.current().is_none() || view.member(self.me).is_none() {
            return round;
        }
        self.expire_caches(&view);
        let others = self.query_members(&view, &mut round).await;
        let own = self.own_summaries();
        self.compared.forget_changed(&own, &others);
        // The store may have free space by now for blobs that it declined.
        self.compared.forget_declined_of(&wakeup.urgent);
        let mut plan = plan::comparisons(&view, &own, &others, &self.compared);
        let is_catching_up = self.is_catching_up(&view, wakeup);
        self.estimate_missing(&mut plan, &own, &others, is_catching_up);
        let with_deferred = backlog::missing_blobs(&plan);
        let mut deferred = Vec::new();
        if !wakeup.woken {
            deferred.clone_from(&plan);
            let compared = &self.compared;
            let differed = &self.differed;
            self.differed = plan::defer(
                &view,
                &others,
                compared,
                &mut plan,
                differed,
                &wakeup.urgent,
            );
            deferred.retain(|comparison| self.differed.contains(&comparison.slot));
            round.deferred = deferred.len();
        }
        // Unless this node is catching up, a slot that has just begun to differ probably has
        // uploads in progress, so it does not count towards the backlog.
        let missing = if is_catching_up {
            with_deferred
        } else {
            backlog::missing_blobs(&plan)
        };
        self.report_backlog(&view, &own, missing);
        self.compare_and_fetch(&view, &others, plan, &mut round)
            .await;
        // Without a list from every member, the round cannot be settled in any case.
        if round.trouble.is_none() && !round.superseded {
            self.await_uploads(&view, deferred, &mut round).await;
        }
        self.report_declined(&others);
        // Until older epochs have ended, other nodes rely on the epoch that this node reports as
        // settled.
        if view.placements().len() > 1 {
            round.unsettled += round.deferred;
        }
        if !round.superseded {
            self.mark_handoff(&view, &others, &mut round).await;
            self.offer(&view, &others, &mut round).await;
        }
        self.report_round(began, &view, &others, &round);
        round
    }

    /// Returns `true` if this node has reached a later epoch than that of `view`.
    pub(super) fn is_superseded(&self, view: &View) -> bool {
        self.triggers.view.borrow().epoch() != view.epoch()
    }

    /// Forgets members that have left and, once per recheck interval, which blobs were declined.
    fn expire_caches(&mut self, view: &View) {
        self.compared.retain_for(view);
        self.cached_summaries
            .retain(|member, _| view.member(*member).is_some());
        if Instant::now() >= self.recheck_at {
            self.recheck_at = Instant::now() + RECHECK_INTERVAL;
            self.compared.forget_declined();
        }
    }

    /// Queries every other member for the summaries of the slots that this node owns or holds blobs
    /// of. Members that do not respond are left out.
    async fn query_members(&mut self, view: &View, round: &mut Round) -> PeerSummaries {
        let queried_slots = plan::slots_to_ask(view, &self.own_summaries());
        if queried_slots != self.queried_slots {
            self.cached_summaries.clear();
            self.queried_slots = queried_slots;
        }
        let peers = &*self.peers;
        let epoch = view.epoch();
        let slots = &self.queried_slots;
        let queries: Vec<_> = plan::members_to_ask(view)
            .map(|member| {
                let version = self.cached_summaries.get(&member).map(|held| held.version);
                let local = &*self.local;
                // Afterwards, the idle times in the lists of both nodes are comparable.
                let call = async move {
                    let call = peers.summaries_and_uptime(
                        member,
                        epoch,
                        slots,
                        version,
                        local.cluster_uptime(),
                    );
                    let (summaries, uptime) = call.await?;
                    local
                        .follow_cluster_uptime(uptime)
                        .await
                        .map(|()| summaries)
                };
                async move { (member, call.await) }
            })
            .collect();
        let responses: Vec<_> = stream::iter(queries)
            .buffer_unordered(MAX_CONCURRENT_QUERIES)
            .collect()
            .await;
        let mut others = PeerSummaries::new();
        for (member, response) in responses {
            match response {
                Ok(Some(summaries)) => {
                    let held = Arc::new(SparseSummaries::of(&summaries));
                    self.cached_summaries.insert(member, Arc::clone(&held));
                    others.insert(member, held);
                }
                Ok(None) => {
                    if let Some(held) = self.cached_summaries.get(&member) {
                        others.insert(member, Arc::clone(held));
                    }
                }
                Err(error) => {
                    tracing::debug!(%member, %error, "cannot get the slot summaries of a member");
                    let name = view.member(member).map_or("", |member| &member.name);
                    round.trouble(|| format!("node {name} does not list its blobs"));
                }
            }
        }
        others
    }

    pub(super) fn own_summaries(&mut self) -> Arc<SparseSummaries> {
        let version = self.local.version();
        match &self.own {
            Some(own) if own.version == version => Arc::clone(own),
            _ => {
                let own = Arc::new(SparseSummaries::of(&self.local.summaries()));
                self.own = Some(Arc::clone(&own));
                own
            }
        }
    }

    /// Proposes this node's handoff mark if every member has responded and no blob is missing.
    async fn mark_handoff(&mut self, view: &View, others: &PeerSummaries, round: &mut Round) {
        if !plan::may_mark_handoff(view, others, round.unsettled) {
            return;
        }
        if self.is_superseded(view) {
            round.superseded = true;
            return;
        }
        let epoch = view.epoch();
        self.progress
            .change(|report| report.settled_epoch = epoch.0);
        if !plan::lacks_handoff_mark(view) {
            return;
        }
        let id = self.me;
        match self
            .consensus
            .propose(Command::HandedOff { id, epoch })
            .await
        {
            Ok(response) => {
                tracing::info!(%epoch, ?response, "handoff done: this node holds all blobs it owns")
            }
            // The next round proposes it again.
            Err(error) => round.trouble(|| mark_failed(&error)),
        }
    }

    /// Publishes the result of a round.
    fn report_round(&self, began: Instant, view: &View, others: &PeerSummaries, round: &Round) {
        let have_all_responded = plan::all_answered(view, others);
        let trouble = round.trouble.clone().unwrap_or_default();
        self.progress.round_ended(began, |report| {
            report.settled = have_all_responded
                && round.moved == 0
                && round.deferred == 0
                && round.unsettled == 0
                && !round.superseded
                && trouble.is_empty()
                && report.surplus_blobs == 0;
            match trouble.as_str() {
                same if report.trouble == same => {}
                "" => tracing::info!("repair works again"),
                new => tracing::warn!(trouble = new, "repair cannot finish"),
            }
            report.trouble = trouble;
        });
    }
}

fn mark_failed(error: &Error) -> String {
    format!("the handoff mark could not be set: {error}")
}
