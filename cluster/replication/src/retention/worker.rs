//! The main retention loop, which sweeps through the refs or checks those that fetches have
//! reported, and pauses after each step.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, sleep_until},
};
use weir_core::{Digest, Error, NodeId, background::Task, blob::ClusterBlobs, throttle::DutyCycle};
use weir_metadata::{
    ClusterState, Command, Ref, RefKey, Response, consensus::Consensus, damage::Damage,
    refs::manifest::ArtifactParts,
};

use super::{
    PAGE_REFS, PASS_SECONDS, RetentionParts, Suspect,
    admin::report_damage,
    evaluator::RuleEvaluator,
    majority_clock::MajorityClock,
    pass::{Pass, anchors_of},
    source::RulesSource,
    survey::{ListedName, Survey},
    variants::Variants,
};

/// Duty cycle for the pause after each page of refs. The pause is capped, because a page that took
/// more than a second was waiting for an unresponsive node.
const PAGE_DUTY_CYCLE: DutyCycle =
    DutyCycle::new(9.0, Duration::from_secs(10)).at_least(Duration::from_secs(1));
/// Delay before a failed retention pass is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Interval at which a sweep that is due checks whether an election has ended, and the longest
/// wait.
const ELECTION_CHECK: Duration = Duration::from_millis(50);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of refs in one proposal. With the longest keys that is 2 MiB, half of the
/// proposal limit.
const REF_BATCH_SIZE: usize = 128;

// The reasons for removing a ref, as shown to operators.
const EXPIRED: &str = "it expired, as set by the client that pushed it or by a rule for the index";
const EVICTED: &str =
    "one of its blobs was evicted to free space: no rule kept it, and it was least recently used";
const LOST: &str = "one of its blobs was lost on all nodes, although a rule matches it";

/// State of the retention loop.
pub(super) struct Worker {
    me: NodeId,
    blobs: Arc<dyn ClusterBlobs>,
    consensus: Arc<dyn Consensus>,
    state: watch::Receiver<Arc<ClusterState>>,
    rules: RulesSource,
    variants: Variants,
    clock: MajorityClock,
    interval: Duration,
    /// Queue of the refs that fetches have reported as incomplete.
    suspected: mpsc::Receiver<Suspect>,
    /// Number of refs removed since this node started.
    removed: Arc<AtomicU64>,
    /// The last ref that the current sweep has checked, or `None` between sweeps.
    reached: Option<RefKey>,
    /// The retention pass in progress, if the current sweep is one.
    pass: Option<Pass>,
    /// The result of [`Pass::into_reusable`] for the last pass on this node.
    reusable: Option<(u64, Survey)>,
    /// The latest change of the rules for which this node has started a pass.
    last_rules_change: u64,
    sweep_at: Instant,
    listed_name: ListedName,
}

/// Waits for a change of the rules that is newer than `last` and that no finished pass covers, and
/// returns its number.
async fn rules_changed(mut state: watch::Receiver<Arc<ClusterState>>, last: u64) -> u64 {
    let is_new = |state: &Arc<ClusterState>| {
        let retention = &state.retention;
        retention.changed > last && retention.changed != retention.covered
    };
    if let Ok(state) = state.wait_for(is_new).await {
        return state.retention.changed;
    }
    // The node is stopping.
    std::future::pending().await
}

impl Worker {
    pub(super) fn new(
        parts: RetentionParts,
        suspected: mpsc::Receiver<Suspect>,
        removed: Arc<AtomicU64>,
        listed_name: ListedName,
    ) -> Self {
        let state = parts.consensus.state();
        Self {
            me: parts.me,
            variants: Variants::new(Arc::clone(&parts.blobs)),
            blobs: parts.blobs,
            rules: RulesSource::new(state.clone()),
            state,
            consensus: parts.consensus,
            clock: MajorityClock::new(parts.me, parts.clock, parts.peers),
            interval: parts.interval,
            suspected,
            removed,
            listed_name,
            reached: None,
            pass: None,
            reusable: None,
            last_rules_change: 0,
            sweep_at: Instant::now() + parts.interval,
        }
    }

    /// Runs the retention loop until the node stops.
    pub(super) async fn run(mut self, task: Task) {
        loop {
            let mut suspects = Vec::new();
            let received = self.suspected.recv_many(&mut suspects, PAGE_REFS);
            let is_due = tokio::select! {
                count = received => match count {
                    0 => return,
                    _ => false,
                },
                changed = rules_changed(self.state.clone(), self.last_rules_change) => {
                    self.last_rules_change = changed;
                    self.begin();
                    true
                }
                () = sleep_until(self.sweep_at) => true,
            };
            if is_due {
                if let Err(error) = task.run(self.sweep()).await {
                    tracing::warn!(%error, "a sweep of refs has failed; will retry");
                }
            } else if let Err(error) = task.run(self.check(suspects)).await {
                tracing::debug!(%error, "cannot check incomplete refs; the next fetch reports them again");
            }
            task.pause(PAGE_DUTY_CYCLE).await;
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) async fn sweep_all(&mut self) {
        while self.sweep().await.is_ok() && self.reached.is_some() {}
    }

    fn evaluator(&self) -> RuleEvaluator {
        RuleEvaluator::new(self.rules.rules(), self.variants.clone())
    }

    /// Schedules an immediate sweep that starts at the first ref.
    fn begin(&mut self) {
        self.reached = None;
        self.pass = None;
        self.sweep_at = Instant::now();
    }

    /// Ends the current sweep, and schedules the next one after `wait`.
    fn end(&mut self, wait: Duration) {
        self.begin();
        self.sweep_at += wait;
    }

    /// Processes the next page of the sweep if this node is the leader, and otherwise reschedules
    /// it.
    async fn sweep(&mut self) -> Result<(), Error> {
        let began = Instant::now();
        while self.consensus.roles().leader.is_none() && began.elapsed() < ELECTION_TIMEOUT {
            sleep(ELECTION_CHECK).await;
        }
        let roles = self.consensus.roles();
        if roles.leader != Some(self.me) {
            // Check again soon if a pass is due, because this node may become the leader before it
            // ends.
            let is_pass_due = self
                .state
                .borrow()
                .is_pass_due(self.clock.own(), PASS_SECONDS);
            let soon = if is_pass_due {
                RETRY_DELAY
            } else {
                self.interval
            };
            self.end(self.interval.min(soon));
            return Ok(());
        }
        let advanced = self.advance(&roles.voters).await;
        advanced.inspect_err(|_| self.end(self.interval.min(RETRY_DELAY)))
    }

    /// Processes the next page of refs. If a retention pass is due, starts it before the first page
    /// and ends it after the last.
    async fn advance(&mut self, voters: &[NodeId]) -> Result<(), Error> {
        let now = self.clock.now(voters).await?;
        if self.reached.is_none() {
            let state = self.state.borrow().clone();
            self.pass = state.is_pass_due(now, PASS_SECONDS).then(|| {
                let number = Some(state.retention.next_pass());
                let mut pass = Pass::new(number, &state, self.evaluator(), now);
                pass.listed_name = self.listed_name.clone();
                if let Some((changed, survey)) = self.reusable.take()
                    && changed == state.retention.changed
                {
                    pass.survey = survey.resumed_at(now);
                }
                pass
            });
        }
        if !self.take_page(now).await? {
            let pass = self.pass.take();
            self.end(self.interval);
            if let Some(pass) = pass {
                self.end_pass(&pass, now).await;
                self.reusable = Some(pass.into_reusable());
            }
        }
        Ok(())
    }

    /// Processes one page of refs. Returns `false` if it was the last.
    async fn take_page(&mut self, now: u64) -> Result<bool, Error> {
        let page = self
            .consensus
            .applied_refs(self.reached.as_ref(), PAGE_REFS);
        let page = page.await?;
        let last = page.last().filter(|_| page.len() == PAGE_REFS);
        let last = last.map(|(key, _)| key.clone());
        let presence = self.blobs.presence(anchors_of(&page)).await;
        let state = self.state.borrow().clone();
        let is_expired = |of: &Ref| of.value.expire_at.is_some_and(|end| end <= now);
        let mut lost = Vec::new();
        let mut expired = Vec::new();
        let mut left = Vec::new();
        for (key, of) in page {
            let missing = of.value.anchors().find(|blob| presence.lost.contains(blob));
            let missing = missing.filter(|_| !state.is_archived(&of));
            lost.extend(missing.map(|blob| (key.clone(), of.clone(), blob)));
            match () {
                () if of.is_pinned_at(now) => left.push((key, of)),
                () if missing.is_some() => {}
                () if is_expired(&of) => expired.push((key, of.revision)),
                () => left.push((key, of)),
            }
        }
        if let Some(pass) = &mut self.pass {
            let taken = pass.take(&*self.blobs, &*self.consensus, left, &presence, now);
            let outcome = taken.await?;
            expired.extend(outcome.expired);
            for (parts, refs) in outcome.trimmed {
                self.trim(refs, ArtifactParts::from_bits_truncate(parts), now)
                    .await?;
            }
            let incomplete = outcome.incomplete.into_iter();
            let suspects = incomplete.map(|(key, revision, blob)| Suspect {
                key,
                revision,
                blobs: vec![blob],
            });
            self.check(suspects.collect()).await?;
        }
        self.settle_lost(lost).await?;
        self.remove_refs(expired, EXPIRED, now).await;
        self.reached = last;
        Ok(self.reached.is_some())
    }

    /// Ends a retention pass, after which the blobs that it did not mark may be evicted.
    async fn end_pass(&self, pass: &Pass, now: u64) {
        if pass.is_outdated(&self.state.borrow()) {
            return;
        }
        match self.consensus.propose(pass.end(now)).await {
            Ok(Response::Done { .. }) => tracing::info!("a retention pass has ended"),
            outcome => tracing::info!(
                ?outcome,
                "the result of a retention pass was rejected or not confirmed"
            ),
        }
    }

    /// Checks suspect refs, and removes or reports those that have certainly lost a blob.
    async fn check(&self, suspects: Vec<Suspect>) -> Result<(), Error> {
        let state = self.state.borrow().clone();
        // Use a map, because many fetches may have reported the same ref.
        let mut refs = BTreeMap::new();
        for Suspect {
            key,
            revision,
            blobs,
        } in suspects
        {
            let found = self.consensus.applied_ref(&key)?;
            // Archived refs are skipped, because only the archive can tell whether the bucket has
            // the blob.
            if let Some(found) =
                found.filter(|value| value.revision == revision && !state.is_archived(value))
            {
                refs.entry(key)
                    .or_insert((found, Vec::new()))
                    .1
                    .extend(blobs);
            }
        }
        let blobs = refs.values().flat_map(|(_, blobs)| blobs);
        let missing = self.blobs.presence(blobs.copied().collect()).await.lost;
        let lost = refs.into_iter().filter_map(|(key, (found, blobs))| {
            let blob = blobs.into_iter().find(|blob| missing.contains(blob))?;
            Some((key, found, blob))
        });
        self.settle_lost(lost.collect()).await
    }

    /// Handles refs that have lost a blob: reports the pinned ones as damaged, and removes the
    /// others.
    async fn settle_lost(&self, refs: Vec<(RefKey, Ref, Digest)>) -> Result<(), Error> {
        let now = if refs.iter().any(|(_, found, _)| found.has_pins()) {
            self.clock.now(&self.consensus.roles().voters).await?
        } else {
            // With time 0, any ref that is pinned in the meantime is exempt from removal.
            0
        };
        let mut evaluator = self.evaluator();
        let mut damaged = Vec::new();
        let mut lost = Vec::new();
        let mut evicted = Vec::new();
        for (key, found, blob) in refs {
            let revision = found.revision;
            if found.is_pinned_at(now) {
                damaged.push((key, Damage { revision, blob }));
            } else if evaluator
                .still_keeps(&*self.consensus, &key, found, self.clock.own())
                .await?
            {
                lost.push((key, revision));
            } else {
                evicted.push((key, revision));
            }
        }
        self.remove_refs(lost, LOST, now).await;
        self.remove_refs(evicted, EVICTED, now).await;
        report_damage(&*self.consensus, damaged).await
    }

    /// Removes refs, except those that are pinned at the Unix time `now`.
    async fn remove_refs(&self, refs: Vec<(RefKey, u64)>, why: &str, now: u64) {
        for refs in refs.chunks(REF_BATCH_SIZE) {
            let command = Command::removal(refs.to_vec(), why, Some(now));
            match self.consensus.propose(command).await {
                Ok(Response::Done { .. }) => {
                    let count = refs.len() as u64;
                    self.removed.fetch_add(count, Ordering::Relaxed);
                    tracing::info!(count, why, "refs garbage-collected");
                }
                // The next sweep finds these refs again.
                outcome => return tracing::debug!(?outcome, "refs not garbage-collected"),
            }
        }
    }

    /// Removes `parts` from the artifacts of `refs`. This must happen before the blobs of those
    /// parts may be evicted.
    async fn trim(
        &self,
        refs: Vec<(RefKey, u64)>,
        parts: ArtifactParts,
        now: u64,
    ) -> Result<(), Error> {
        let unless_pinned_at = Some(now);
        for refs in refs.chunks(REF_BATCH_SIZE) {
            let refs = refs.to_vec();
            self.consensus
                .propose(Command::TrimRefs {
                    refs,
                    parts,
                    unless_pinned_at,
                })
                .await?;
        }
        Ok(())
    }
}
