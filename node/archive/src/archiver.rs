//! The archiving loop on the leader: it detects work for the archive, runs rounds, and reports
//! their progress.

use std::{collections::HashSet, mem, sync::Arc, time::Duration};

use anyhow::Context;
use tokio::time::Instant;
use weir_core::{Digest, background::Task, throttle::DutyCycle};
use weir_metadata::{
    Command,
    archive::{self, ArchiveProgress, ArchiveStep, NO_ARCHIVE},
    leader_loop::{LeaderLoop, Turn},
};

use super::{
    Archive,
    round::{Round, propose, short_text},
    selection::{Backlog, Selector},
};

/// Interval at which a node with an archive checks whether it has work.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum pause between two scans of the refs.
const MIN_PAUSE: Duration = Duration::from_secs(2);
/// Duty cycle of scans and backups, whose duration grows with the number of refs.
const SCAN_DUTY_CYCLE: DutyCycle =
    DutyCycle::new(19.0, Duration::from_secs(3_600)).at_least(MIN_PAUSE);
/// Maximum time between two scans, and between two attempts to archive an incomplete ref.
const RESCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum pause before a failed round is retried.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Maximum pause between two attempts to finish a purge that the bucket is blocking.
const MAX_PURGE_RETRY_PAUSE: Duration = Duration::from_secs(3_600);
/// Time after which a round starts no further refs. It doubles with each round that leaves some, so
/// that progress shows early, and a large backlog still needs few backups.
const MIN_WRITE_TIME: Duration = Duration::from_secs(10);
const MAX_WRITE_TIME: Duration = Duration::from_secs(300);
const COLLECTION_INTERVAL_SECONDS: u64 = 86_400;

/// In-memory state of the archiving loop. A new leader does not need the state of the previous one.
pub(super) struct Archiver {
    archive: Arc<Archive>,
    /// Closures that could not be archived, and the time at which this set was last cleared.
    incomplete: (HashSet<(Digest, u8)>, Instant),
    /// `true` if a full round, which includes garbage collection, has begun and not yet succeeded.
    needs_full_round: bool,
    /// A purge that garbage collection could not finish: its number, the time of the next attempt,
    /// and the pause before that attempt.
    blocked_purge: Option<(u64, Instant, Duration)>,
    /// The time for which the next round writes refs.
    write_time: Duration,
}

/// Computes the pause after each step of the archiving loop.
#[derive(Default)]
struct Pacing {
    last_overhead: Duration,
}

impl Pacing {
    /// The shorter of the last two steps decides. Many refs make every step slow, whereas a single
    /// slow step has waited for an election, a stalled disk or a paused machine.
    fn pause_after(&mut self, overhead: Duration) -> Duration {
        let previous = mem::replace(&mut self.last_overhead, overhead);
        SCAN_DUTY_CYCLE.pause(overhead.min(previous))
    }
}

/// Runs the archiving loop until the node stops.
pub(super) async fn run(archive: Arc<Archive>, task: Task) {
    let mut turns = LeaderLoop::new(Arc::downgrade(&archive), POLL_INTERVAL);
    let mut archiver = Archiver::new(Arc::clone(&archive));
    let mut retry = MIN_PAUSE;
    let mut pacing = Pacing::default();
    // State of the last step: its log index, its end time, the pause after it, and the request that
    // it saw.
    let mut applied = 0;
    let mut ended = Instant::now();
    let mut pause = Duration::ZERO;
    let mut seen = 0;
    while let Some(Turn { state, roles, .. }) = turns.next().await {
        let Some(requested) = state.archive.as_ref().map(|archive| archive.requested) else {
            continue;
        };
        let idle = ended.elapsed();
        let has_news = roles.last_applied != applied
            || idle >= RESCAN_INTERVAL
            || archive.backup_cache.lock().has_news();
        if requested == seen && (idle < pause || !has_news) {
            continue;
        }
        (applied, seen) = (roles.last_applied, requested);
        match task.run(archiver.step()).await {
            Ok(overhead) => (pause, retry) = (pacing.pause_after(overhead), MIN_PAUSE),
            Err(error) => {
                if retry == MIN_PAUSE {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "archiving has failed; will retry"
                    );
                }
                (applied, pause, retry) = (0, retry, MAX_RETRY_PAUSE.min(retry * 2));
            }
        }
        ended = Instant::now();
    }
}

impl Archiver {
    pub(super) fn new(archive: Arc<Archive>) -> Self {
        Self {
            archive,
            incomplete: (HashSet::new(), Instant::now()),
            needs_full_round: false,
            blocked_purge: None,
            write_time: MIN_WRITE_TIME,
        }
    }

    /// Scans the refs, and runs a round if there is work. Returns the time spent on anything other
    /// than packs, or zero if the next round should follow immediately.
    pub(super) async fn step(&mut self) -> anyhow::Result<Duration> {
        let archive = Arc::clone(&self.archive);
        let started = Instant::now();
        archive.parts.consensus.barrier().await?;
        let state = archive.state();
        let now = archive.now();
        let agreed = state.archive.as_ref().context(NO_ARCHIVE)?;
        let mut progress = agreed.progress.clone();
        archive.backup_cache.lock().note_backup(&mut progress);
        let is_requested = agreed.requested != progress.covered;
        let purge = state.blob_purges.latest();
        self.blocked_purge.take_if(|(number, ..)| *number != purge);
        let is_purge_due = self
            .blocked_purge
            .is_none_or(|(_, at, _)| Instant::now() >= at);
        self.needs_full_round |= is_requested
            || (progress.erased_purge != purge && is_purge_due)
            || now.abs_diff(progress.collected_at) >= COLLECTION_INTERVAL_SECONDS;
        if is_requested || self.incomplete.1.elapsed() >= RESCAN_INTERVAL {
            self.incomplete = (HashSet::new(), Instant::now());
        }
        let backlog = Selector::new(&archive, now)
            .backlog(&self.incomplete.0)
            .await?;
        (progress.archived_refs, progress.waiting_refs) = (backlog.archived, backlog.waiting);
        note_waiting(&mut progress, now);
        report(&archive, agreed.round, &progress).await?;
        let scan = started.elapsed();
        let is_old = now.abs_diff(progress.backup_at) >= agreed.config.backup_seconds.into();
        // If changes could not be backed up, run a round, which reports the reason.
        let needs_backup =
            is_old || is_requested || archive.backup_cache.lock().has_unsaved_changes;
        let has_work = !backlog.next.is_empty()
            || self.needs_full_round
            || needs_backup
            || progress.pinned != state.retention.pinned;
        if !has_work && progress.error.is_none() {
            return Ok(scan);
        }
        let mut round = agreed.round;
        let work = self.round(agreed, backlog, needs_backup, &mut round, &mut progress);
        let outcome = work.await;
        progress.error = outcome.as_ref().err().map(short_text);
        if outcome.is_err() {
            progress.covered = agreed.requested;
        }
        note_waiting(&mut progress, now);
        let reported = report(&archive, round, &progress).await;
        let backup = outcome?;
        reported?;
        Ok(backup.map_or(Duration::ZERO, |backup| scan + backup))
    }

    /// Runs a round, and stores its number in `number`. Returns the time that its backup took, or
    /// `None` if work is left for another round.
    async fn round(
        &mut self,
        agreed: &archive::Archive,
        backlog: Backlog,
        needs_backup: bool,
        number: &mut u64,
        progress: &mut ArchiveProgress,
    ) -> anyhow::Result<Option<Duration>> {
        let mut round = Round::begin(&self.archive, &agreed.config, number).await?;
        let written = round
            .write_refs(backlog.next, self.write_time, &mut self.incomplete.0)
            .await?;
        let has_more = backlog.has_more || written.has_more;
        self.write_time = if has_more {
            MAX_WRITE_TIME.min(2 * self.write_time)
        } else {
            MIN_WRITE_TIME
        };
        let purge = round.state.blob_purges.latest();
        // A long backlog must not delay a purge.
        let is_full = self.needs_full_round && (!has_more || progress.erased_purge != purge);
        let has_refs = !written.refs.is_empty();
        let has_pins = progress.pinned != round.state.retention.pinned;
        let mut has_damage = round.retire_damaged().await?;
        let started = Instant::now();
        if has_refs || ((needs_backup || has_pins) && !is_full) {
            round
                .commit(&written.refs, has_refs || needs_backup, progress)
                .await?;
            progress.archived_refs += written.refs.len() as u64;
            progress.waiting_refs -= written.refs.len() as u64;
        }
        let backup = started.elapsed();
        if is_full {
            round.collect(progress, needs_backup && !has_refs).await?;
            has_damage = round.retire_damaged().await?;
            if !has_more && !has_damage {
                (self.needs_full_round, progress.covered) = (false, agreed.requested);
            }
            let pause = self.blocked_purge.map_or(MIN_PAUSE, |(.., pause)| {
                MAX_PURGE_RETRY_PAUSE.min(pause * 2)
            });
            let blocked_purge = (purge, Instant::now() + pause, pause);
            self.blocked_purge = (progress.erased_purge != purge).then_some(blocked_purge);
        }
        self.needs_full_round |= has_damage;
        round.finish(progress)?;
        Ok((!has_more && !has_damage).then_some(backup))
    }
}

fn note_waiting(progress: &mut ArchiveProgress, now: u64) {
    progress.waiting_since = match (progress.waiting_refs, progress.waiting_since) {
        (0, _) => 0,
        (_, 0) => now,
        (_, since) => since,
    };
}

/// Proposes the archiving progress through Raft, if it has changed.
async fn report(archive: &Archive, round: u64, progress: &ArchiveProgress) -> anyhow::Result<()> {
    let state = archive.state();
    if state
        .archive
        .as_ref()
        .is_some_and(|archive| archive.progress != *progress)
    {
        let progress = Box::new(progress.clone());
        let step = ArchiveStep::Report { round, progress };
        propose(archive, Command::ChangeArchive { step }).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stalled_step_does_not_delay_archiving_but_slow_steps_in_a_row_do() {
        let mut pacing = Pacing::default();
        let pauses = [600, 1, 600, 1, 5, 5]
            .map(|seconds| pacing.pause_after(Duration::from_secs(seconds)).as_secs());
        assert_eq!(pauses, [2, 19, 19, 19, 19, 95]);
    }
}
