//! Main loop of repair: compare, fetch, set the handoff mark, offer, wait.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream};
use rand::Rng;
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};
use weir_core::{Error, NodeId, Slot, SlotSet, background::Task, blob::Inventory, entropy};
use weir_state::{Command, consensus::Consensus, placement::view::View};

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

/// Queued notes of slots in which this node lacks something; later rounds find
/// what does not fit.
const OWN_NOTES: usize = 1_024;
/// Members asked at once.
const MAX_CONCURRENT_QUERIES: usize = 16;
/// Most members that an idle node asks in an interval. In a larger cluster idle rounds are
/// further apart, so that a node's traffic does not grow with it.
const IDLE_MEMBERS_PER_INTERVAL: u32 = 30;
/// First wait after a round that did not end well; it doubles from there to the
/// interval.
const RETRY: Duration = Duration::from_secs(1);
/// Interval between rounds while something moves.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval after which declined blobs are considered again, and longest wait
/// before surplus blobs that an owner wanted are offered again, even if no summary
/// has changed: ages and leases do not show in them.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(3_600);

/// Result of a round.
#[derive(Default)]
pub(super) struct Round {
    /// Copies that came or went.
    pub(super) moved: u64,
    /// `true` if a new epoch began during the round.
    pub(super) superseded: bool,
    /// Slots that are compared in the next round if they still differ.
    pub(super) deferred: usize,
    /// Slots that could not be compared or copied in full.
    pub(super) incomplete: usize,
    /// Slots owned here that could not be settled.
    pub(super) unsettled: usize,
    /// First reason why it did not end well.
    pub(super) trouble: Option<String>,
}

impl Round {
    pub(super) fn trouble(&mut self, why: impl FnOnce() -> String) {
        self.trouble.get_or_insert_with(why);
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
    /// Last summaries of each member, whether or not it answers now.
    known: PeerSummaries,
    /// The slots that these cover.
    asked: SlotSet,
    own: Option<Arc<SparseSummaries>>,
    pub(super) compared: ComparisonCache,
    /// Slots whose blobs were offered and are wanted by some owner.
    pub(super) last_offers: BTreeMap<Slot, LastOffer>,
    /// Slots that were deferred, or could not be settled.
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
        let (own, lacking) = mpsc::channel(OWN_NOTES);
        let notifier = OwnerNotifier {
            me: parts.me,
            local: Arc::clone(&parts.local),
            peers: Arc::clone(&parts.peers),
            view: parts.view.clone(),
            notes: parts.lacking,
            own,
        };
        let worker = Self {
            me: parts.me,
            local: parts.local,
            peers: parts.peers,
            consensus: parts.consensus,
            triggers: Triggers::new(parts.view.clone(), parts.offers, lacking, woken),
            interval: parts.interval,
            throttle: Throttle::new(parts.foreground, parts.view),
            progress,
            known: PeerSummaries::new(),
            asked: SlotSet::new(),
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
            let heard = self.triggers.wait(self.next_wait(&round, failures)).await;
            let Some(heard) = heard else { return };
            wakeup = heard;
        }
    }

    /// Wait before the next round.
    ///
    /// A round that moved something is no failure, whatever else came of it. The
    /// tempting way, to wait longer after each source that was too busy to answer,
    /// would leave a node without its copies for a while after all is quiet.
    ///
    /// The wait is spread, or nodes that began together would do their rounds
    /// together for ever.
    fn next_wait(&self, round: &Round, failures: u32) -> Duration {
        let spread = entropy::rng().random_range(0.8..1.2);
        let wait = match failures {
            _ if round.moved > 0 && round.incomplete > 0 => RETRY,
            _ if round.moved > 0 || round.deferred > 0 => ACTIVE_INTERVAL,
            0 if self.progress.report().settled => return self.idle_interval().mul_f64(spread),
            0 => self.interval,
            _ => RETRY * 2_u32.saturating_pow(failures - 1).min(1 << 16),
        };
        wait.min(self.interval).mul_f64(spread)
    }

    /// Interval after a round that found everything settled.
    fn idle_interval(&self) -> Duration {
        let members = self.known.len() as u32;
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
        // There may be room for what was declined.
        self.compared.forget_declined_of(&wakeup.urgent);
        let mut plan = plan::comparisons(&view, &own, &others, &self.compared);
        let is_catching_up = self.is_catching_up(&view, wakeup);
        self.estimate_missing(&mut plan, &own, &others, is_catching_up);
        let with_deferred = backlog::lacking(&plan);
        let mut deferred = Vec::new();
        if !wakeup.woken {
            deferred.clone_from(&plan);
            let (compared, differed) = (&self.compared, &self.differed);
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
        // Otherwise, a slot that has just begun to differ has copies on their way here.
        let lacking = match is_catching_up {
            true => with_deferred,
            false => backlog::lacking(&plan),
        };
        self.report_backlog(&view, &own, lacking);
        self.compare_and_fetch(&view, plan, &mut round).await;
        // Without a list from every member, the round cannot be settled in any case.
        if round.trouble.is_none() && !round.superseded {
            self.await_uploads(&view, deferred, &mut round).await;
        }
        self.report_declined(&others);
        // Others go by what this node calls settled until older epochs have ended.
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

    /// `true` if this node has moved on to another epoch than this view's.
    pub(super) fn is_superseded(&self, view: &View) -> bool {
        self.triggers.view.borrow().epoch() != view.epoch()
    }

    /// Forgets members that left, and now and then what was declined.
    fn expire_caches(&mut self, view: &View) {
        self.compared.retain_for(view);
        self.known
            .retain(|member, _| view.member(*member).is_some());
        if Instant::now() >= self.recheck_at {
            self.recheck_at = Instant::now() + RECHECK_INTERVAL;
            self.compared.forget_declined();
        }
    }

    /// Asks every other member for the summaries of the slots that concern this
    /// node.
    async fn query_members(&mut self, view: &View, round: &mut Round) -> PeerSummaries {
        let asked = plan::slots_to_ask(view, &self.own_summaries());
        if asked != self.asked {
            self.known.clear();
            self.asked = asked;
        }
        let (peers, epoch, slots) = (&*self.peers, view.epoch(), &self.asked);
        let questions: Vec<_> = plan::members_to_ask(view)
            .map(|member| {
                let known = self.known.get(&member).map(|held| held.version);
                let call = peers.summaries(member, epoch, slots, known);
                async move { (member, call.await) }
            })
            .collect();
        let responses: Vec<_> = stream::iter(questions)
            .buffer_unordered(MAX_CONCURRENT_QUERIES)
            .collect()
            .await;
        let mut others = PeerSummaries::new();
        for (member, answer) in responses {
            match answer {
                Ok(Some(summaries)) => {
                    let held = Arc::new(SparseSummaries::of(&summaries));
                    self.known.insert(member, Arc::clone(&held));
                    others.insert(member, held);
                }
                Ok(None) => {
                    if let Some(held) = self.known.get(&member) {
                        others.insert(member, Arc::clone(held));
                    }
                }
                Err(error) => {
                    tracing::debug!(%member, %error, "no summaries");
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

    /// Sets the handoff mark if nothing speaks against it.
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
            // Asked again in the next round.
            Err(error) => round.trouble(|| mark_failed(&error)),
        }
    }

    /// Publishes the result of a round.
    fn report_round(&self, began: Instant, view: &View, others: &PeerSummaries, round: &Round) {
        let all = plan::all_answered(view, others);
        let trouble = round.trouble.clone().unwrap_or_default();
        self.progress.round_ended(began, |report| {
            report.settled = all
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
