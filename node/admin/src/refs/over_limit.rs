//! Retains the refs that were pushed beyond the limit of `build_reserve`, once there is space.
//!
//! ```text
//!   every node:  count the refs that wait ──► the status
//!   the leader:  does the closure fit? ──► mark it ──► RetainRefs ──► RequestPass
//! ```
//!
//! The retention pass cannot do this, because only the stores know how much they retain. A ref is
//! admitted only if its logical size fits on the fullest node, so an admission never reaches the
//! limit. The flag is removed after the marks are set, and never returns.

use std::{collections::HashSet, sync::Arc, time::Duration};

use tokio::time::Instant;
use tonic::Status;
use weir_core::{
    Digest, Error,
    background::Task,
    throttle::{DutyCycle, Pacer},
};
use weir_metadata::{ClusterState, Command, Ref, RefFlags, RefKey, push::Protection};
use weir_monitor::build_reserve::{Headroom, Waiting};
use weir_replication::retention::{
    RulesSource,
    rules::{Rules, Subject},
};

use super::{PAGE_REFS, REF_BATCH_SIZE, Refs};
use crate::to_status;

/// Duty cycles that determine the pause after each page of refs, and the pause between two rounds.
const PAGE_DUTY_CYCLE: DutyCycle = DutyCycle::new(1.0, Duration::from_secs(1));
const ROUND_DUTY_CYCLE: DutyCycle = DutyCycle::new(19.0, Duration::from_secs(300));

/// The age at which the headroom is measured again, because new pushes use it too.
const HEADROOM_MAX_AGE: Duration = Duration::from_secs(1);

/// The percentage of the limit that refs other than releases leave to new pushes.
const SPARE_PERCENT: u64 = 10;

const EVICTED: &str = "one of its blobs was evicted to free space: it was pushed beyond the limit \
                       of build_reserve, so no rule kept it";

/// Decides when a node runs [`Refs::retain_waiting`]. It does so whenever refs may be flagged:
/// after its start, near the limit, and after each retention pass, which also follows a restore.
#[derive(Default)]
pub(super) struct Schedule {
    /// The retention pass and the reserve with which the last round found no flagged ref.
    clean: Option<(u32, u64)>,
    paused_until: Option<Instant>,
}

/// The order in which waiting refs are admitted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Priority {
    /// A rule archives the ref or makes it immutable.
    Release,
    Other,
}

/// One attempt of the leader to admit the waiting refs.
struct Admission<'a> {
    job: &'a Refs,
    rules: Arc<Rules>,
    /// The space that is left, and when it was measured.
    headroom: (Headroom, Instant),
    /// `true` if closures were subtracted from the headroom since then. They are charged with their
    /// logical size, so a new measurement may show more space.
    is_estimate: bool,
    /// The closures of the current page that were marked. The keys of one push share a closure.
    marked: HashSet<(Digest, Option<Digest>)>,
    has_admitted: bool,
    /// `true` if a release has to wait, although it is smaller than the limit.
    has_waiting_release: bool,
}

impl Schedule {
    pub(super) async fn run_if_due(&mut self, job: &Refs, task: &Task) {
        let state = job.cluster.consensus.state().borrow().clone();
        let current = (state.retention.pass, state.settings.build_reserve_percent);
        let is_near_limit = job.monitor.is_near_retention_limit();
        let started = Instant::now();
        self.clean
            .take_if(|checked| is_near_limit || *checked != current);
        let is_paused = self.paused_until.is_some_and(|end| started < end);
        if self.clean.is_some() || is_paused {
            return;
        }
        match task.run(job.retain_waiting()).await {
            Ok(has_flagged) => self.clean = (!has_flagged && !is_near_limit).then_some(current),
            Err(status) => {
                tracing::debug!(%status, "cannot retain the refs that wait for space; will retry")
            }
        }
        self.paused_until = Some(Instant::now() + ROUND_DUTY_CYCLE.pause(started.elapsed()));
    }
}

impl Refs {
    /// Counts the waiting refs. On the leader, admits those that fit. Returns `true` if any ref is
    /// still flagged.
    pub(crate) async fn retain_waiting(&self) -> Result<bool, Status> {
        let consensus = &self.cluster.consensus;
        let rules = RulesSource::new(consensus.state()).rules();

        let has_flagged = self.count_waiting(&rules).await?;
        if !has_flagged || consensus.roles().leader != Some(self.cluster.me) {
            return Ok(has_flagged);
        }
        let mut admission = Admission {
            job: self,
            rules: Arc::clone(&rules),
            headroom: (self.monitor.headroom().await, Instant::now()),
            is_estimate: false,
            marked: HashSet::new(),
            has_admitted: false,
            has_waiting_release: false,
        };
        let outcome = admission.run().await;
        if !admission.has_admitted {
            return outcome.map(|()| true);
        }
        // The pass brings the marks to the nodes that missed them, and updates the usage.
        if !consensus.state().borrow().retention.is_pass_pending() {
            self.cluster.propose(Command::RequestPass).await?;
        }
        outcome?;
        self.count_waiting(&rules).await
    }

    /// Returns `true` if a pin or a rule will have a ref written to the archive, if there is one.
    pub(super) async fn awaits_archive(&self, key: &RefKey, found: &Ref) -> bool {
        let consensus = &*self.cluster.consensus;
        let now = self.cluster.now();
        let rules = RulesSource::new(consensus.state()).rules();
        if found.is_pinned_at(now) || !rules.may_archive(key) {
            return found.is_pinned_at(now);
        }
        let page = [(key.clone(), found.clone())];
        let verdicts = self.retention.evaluate(consensus, &rules, &page, now).await;
        verdicts.is_ok_and(|verdicts| verdicts.iter().any(|kept| rules.archives(kept.by)))
    }

    /// Tells the monitor how many refs wait for space. Returns `true` if any ref is flagged.
    async fn count_waiting(&self, rules: &Rules) -> Result<bool, Status> {
        let state = self.cluster.consensus.state().borrow().clone();
        let mut waiting = Waiting::default();
        let mut has_flagged = false;
        let mut pages = Pages::new(self);
        let now = self.cluster.now();
        while let Some(page) = pages.next().await? {
            for (key, found) in page.iter().filter(|(_, found)| is_flagged(found)) {
                has_flagged = true;
                // This count reads no blobs, so it assumes that the ref is in use and the newest.
                let subject = Subject {
                    key,
                    found: &unflagged(found.clone()),
                    idle: 0,
                    newer: &[],
                };
                if needs_space(&state, found, now) && rules.evaluate(&subject, now).by.has_rule() {
                    waiting.refs += 1;
                    waiting.releases += u64::from(priority(rules, key, found) == Priority::Release);
                }
            }
        }
        self.monitor.tracker.record_waiting(waiting);
        Ok(has_flagged)
    }
}

impl Admission<'_> {
    async fn run(&mut self) -> Result<(), Status> {
        for wanted in [Priority::Release, Priority::Other] {
            if self.has_waiting_release || !self.fits(0, wanted).await {
                break;
            }
            let mut pages = Pages::new(self.job);
            while let Some(page) = pages.next().await? {
                self.admit_page(page, wanted).await?;
            }
        }
        Ok(())
    }

    async fn admit_page(
        &mut self,
        page: Vec<(RefKey, Ref)>,
        wanted: Priority,
    ) -> Result<(), Status> {
        let is_candidate = |(key, found): &(RefKey, Ref)| {
            is_flagged(found) && priority(&self.rules, key, found) == wanted
        };
        let candidates: Vec<_> = page.iter().map(is_candidate).collect();
        if !candidates.contains(&true) {
            return Ok(());
        }
        let page = page.into_iter().map(|(key, found)| (key, unflagged(found)));
        let (page, cluster): (Vec<_>, _) = (page.collect(), &self.job.cluster);
        let state = cluster.consensus.state().borrow().clone();
        let now = cluster.now();
        let retention = &self.job.retention;
        let verdicts = retention.evaluate(&*cluster.consensus, &self.rules, &page, now);
        let verdicts = verdicts.await.map_err(to_status)?;
        let mut admitted = Vec::new();
        self.marked.clear();
        for (place, (key, found)) in page.iter().enumerate() {
            let is_free = verdicts[place].by.is_empty() || !needs_space(&state, found, now);
            if candidates[place] && (is_free || self.mark(key, found, wanted).await?) {
                admitted.push((key.clone(), found.revision));
            }
            if admitted.len() == REF_BATCH_SIZE || (place + 1 == page.len() && !admitted.is_empty())
            {
                let count = admitted.len();
                let refs = std::mem::take(&mut admitted);
                cluster.propose(Command::RetainRefs { refs }).await?;
                self.has_admitted = true;
                tracing::info!(
                    count,
                    "rules apply again to refs that were pushed beyond the limit of build_reserve"
                );
            }
        }
        Ok(())
    }

    /// Marks the closure of a ref if it fits, and returns `true` if it has done so. Removes a ref
    /// that has lost a blob while it waited, so that the next build pushes it again.
    async fn mark(&mut self, key: &RefKey, found: &Ref, wanted: Priority) -> Result<bool, Status> {
        let job = self.job;
        let id = (found.value.digest, found.value.manifest);
        if self.marked.contains(&id) {
            return Ok(true);
        }
        let outcome = match job.retention.closure(found).await {
            Ok(closure) => {
                let bytes = closure
                    .iter()
                    .map(|digest| digest.size)
                    .fold(0, u64::saturating_add);
                if !self.fits(bytes, wanted).await {
                    self.has_waiting_release |=
                        wanted == Priority::Release && bytes < self.headroom.0.limit_bytes;
                    return Ok(false);
                }
                self.headroom.0.free_bytes -= bytes;
                self.is_estimate = true;
                let pass = job.cluster.consensus.state().borrow().retention.next_pass();
                job.retention.mark(&closure, pass).await
            }
            Err(Error::NotFound(manifest)) => Ok(Some(manifest)),
            Err(error) => Err(error),
        };
        match outcome {
            Ok(None) => return Ok(self.marked.insert(id)),
            Ok(Some(blob)) => {
                if job
                    .retention
                    .presence([blob].into())
                    .await
                    .lost
                    .contains(&blob)
                {
                    let refs = vec![(key.clone(), found.revision)];
                    let now = job.cluster.now();
                    job.cluster
                        .propose(Command::removal(refs, EVICTED, Some(now)))
                        .await?;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "cannot mark a ref that waits for space; will retry")
            }
        }
        Ok(false)
    }

    /// Returns `true` if every node stays below its limit after retaining so many more bytes.
    async fn fits(&mut self, bytes: u64, wanted: Priority) -> bool {
        let fits = |headroom: Headroom| {
            let spare = match wanted {
                Priority::Release => 0,
                Priority::Other => headroom.limit_bytes / 100 * SPARE_PERCENT,
            };
            bytes.saturating_add(spare) < headroom.free_bytes
        };
        let (headroom, measured_at) = self.headroom;
        if measured_at.elapsed() >= HEADROOM_MAX_AGE || (self.is_estimate && !fits(headroom)) {
            self.headroom = (self.job.monitor.headroom().await, Instant::now());
            self.is_estimate = false;
        }
        fits(self.headroom.0)
    }
}

/// A paced scan of all refs.
struct Pages<'a> {
    job: &'a Refs,
    after: Option<RefKey>,
    pacer: Pacer,
}

impl<'a> Pages<'a> {
    fn new(job: &'a Refs) -> Self {
        Self {
            job,
            after: None,
            pacer: Pacer::new(PAGE_DUTY_CYCLE, Instant::now()),
        }
    }

    async fn next(&mut self) -> Result<Option<Vec<(RefKey, Ref)>>, Status> {
        self.pacer.pause().await;
        let consensus = &self.job.cluster.consensus;
        let page = consensus.applied_refs(self.after.as_ref(), PAGE_REFS).await;
        let page = page.map_err(to_status)?;
        self.after = page.last().map(|(key, _)| key.clone());
        Ok(self.after.is_some().then_some(page))
    }
}

fn is_flagged(found: &Ref) -> bool {
    found.flags.contains(RefFlags::OVER_LIMIT)
}

fn unflagged(mut found: Ref) -> Ref {
    found.flags.remove(RefFlags::OVER_LIMIT);
    found
}

/// Returns `false` if a pin or the archive protects a ref already, or if it has expired.
fn needs_space(state: &ClusterState, found: &Ref, now: u64) -> bool {
    let is_expired = found.value.expire_at.is_some_and(|end| end <= now);
    !(found.is_pinned_at(now) || state.is_archived(found) || is_expired)
}

fn priority(rules: &Rules, key: &RefKey, found: &Ref) -> Priority {
    let is_release = rules.may_archive(key) || rules.protection(key) == Some(Protection::Immutable);
    if is_release && !found.is_failure() {
        Priority::Release
    } else {
        Priority::Other
    }
}
