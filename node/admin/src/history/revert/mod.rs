//! Undoes the changes of one writer (docs/design/retention.md#reverts).
//!
//! ```text
//!   history ─► index ─┐
//!   all refs ─────────┴─► batches of keys ─► plan ─► check blobs ─► propose ─► read back ─► report
//! ```
//!
//! A plan takes the same path without proposing. Each command names the revision that it expects,
//! so a ref that somebody pushes in the meantime is planned again instead of being overwritten.

mod blobs;
mod index;
mod origins;
mod plan;
mod step;

use std::{
    collections::HashSet,
    mem,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use futures::{StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_core::types::units::display::time_text;
use weir_metadata::{
    Command, RefKey,
    archive::ArchiveStep,
    history::{
        Description, HistoryIndex, Lane,
        reader::{Cursor, HistoryReader},
    },
    identity::IdentityPattern,
    push::MAX_BLOCKS,
};
use weir_proto::cluster::{
    ResultFilter, RevertResponse, RevertSummary, revert_response::Event, reverted_ref::Action,
};

use self::{
    blobs::BlobCheck,
    index::{ChangeIndex, involves},
    origins::Origins,
    plan::Writer,
    step::{Releases, Step, commands},
};
use super::HistoryService;
use crate::{
    progress::{UpdateSender, Updates, with_progress},
    refs::{PAGE_REFS, REF_BATCH_SIZE},
    to_status,
};

/// Maximum number of refs whose blobs are checked concurrently. Each check holds the ref's list of
/// blobs in memory.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// Maximum number of times that a ref is planned. A ref that others keep changing is then skipped.
const MAX_ATTEMPTS: usize = 3;

/// The history lanes that hold previous values and pins, and the causes of removals.
const NEEDED_LANES: [Lane; 5] = [
    Lane::Cleanup,
    Lane::Operators,
    Lane::ClientPins,
    Lane::Retained,
    Lane::Pushes,
];

/// Starts a revert, or only plans it unless `is_confirmed` is set. The work stops when the stream
/// is dropped.
pub(super) fn start(
    job: HistoryService,
    pattern: IdentityPattern,
    since: u64,
    is_confirmed: bool,
) -> Updates<RevertResponse> {
    let search = Arc::<Search>::default();
    let counters = Arc::clone(&search);
    let progress = move || RevertResponse {
        event: Some(Event::Searched(counters.searched.load(Relaxed))),
        expected: counters.expected.load(Relaxed),
    };
    with_progress(progress, |sender| async move {
        let run = Run {
            job: &job,
            writer: Writer {
                pattern,
                since,
                origins: Origins::default(),
            },
            is_confirmed,
            index: ChangeIndex::default(),
            releases: Releases::new(&*job.cluster.consensus),
            blobs: BlobCheck::new(&job, is_confirmed),
            queue: Vec::new(),
            free_blocks: MAX_BLOCKS.saturating_sub(job.state().blocks),
            summary: RevertSummary::default(),
            search,
            sender,
        };
        Ok(response(Event::Summary(run.run().await?)))
    })
}

fn response(event: Event) -> RevertResponse {
    RevertResponse {
        event: Some(event),
        expected: 0,
    }
}

/// The progress of a revert, which scans all refs up to three times.
#[derive(Default)]
struct Search {
    /// The number of refs and results that have been examined.
    searched: AtomicU64,
    /// The number of refs in all scans, or 0 until the first has ended.
    expected: AtomicU64,
}

struct Run<'a> {
    job: &'a HistoryService,
    writer: Writer,
    is_confirmed: bool,
    index: ChangeIndex,
    releases: Releases<'a>,
    blobs: BlobCheck<'a>,
    /// The keys of the next batch.
    queue: Vec<RefKey>,
    /// Number of further blocks that the cluster can store.
    free_blocks: u64,
    summary: RevertSummary,
    search: Arc<Search>,
    sender: UpdateSender<RevertResponse>,
}

impl Run<'_> {
    async fn run(mut self) -> Result<RevertSummary, Status> {
        let cluster = &self.job.cluster;
        let consensus = &*cluster.consensus;
        let origins = Origins::find(consensus, &self.writer, &self.search).await;
        self.writer.origins = origins.map_err(to_status)?;
        self.index
            .catch_up(consensus, &self.writer)
            .await
            .map_err(to_status)?;
        self.summary.admin_changes = self.index.admin_changes;
        if self.is_confirmed {
            let by = self.writer.pattern.canonical();
            let since = time_text(self.writer.since);
            let description = Description {
                subject: "refs, pins, results and values".into(),
                old: format!("the changes by {by} since {since}"),
                new: "reverted".into(),
            };
            cluster.record(Command::Note, description).await?;
        }
        self.revert_absent_refs().await?;
        self.revert_present_refs().await?;
        self.request_background_work().await?;
        self.remove_results().await?;
        let history = HistoryIndex::read(consensus).map_err(to_status)?;
        self.summary.complete_since = history.complete_since(&NEEDED_LANES);
        Ok(self.summary)
    }

    /// Reverts the refs that have been removed, and so appear only in the history.
    async fn revert_absent_refs(&mut self) -> Result<(), Status> {
        let cluster = &self.job.cluster;
        let mut seen = HashSet::new();
        let mut reader =
            HistoryReader::new(&*cluster.consensus, Cursor::default()).map_err(to_status)?;
        while let Some((_, entry)) = reader.next().await.map_err(to_status)? {
            if !involves(&entry, &self.writer) {
                continue;
            }
            for key in entry.keys() {
                if seen.insert(self.index.hash(key)) && cluster.applied(key)?.is_none() {
                    self.enqueue(key.clone()).await?;
                }
            }
        }
        self.flush().await
    }

    /// Reverts the refs that exist now. This scans all refs, because the first push of a ref has no
    /// history entry.
    async fn revert_present_refs(&mut self) -> Result<(), Status> {
        let consensus = &self.job.cluster.consensus;
        let mut after = None;
        loop {
            let page = consensus
                .applied_refs(after.as_ref(), PAGE_REFS)
                .await
                .map_err(to_status)?;
            let Some((last, _)) = page.last() else {
                return self.flush().await;
            };
            after = Some(last.clone());
            for (key, found) in page {
                self.search.searched.fetch_add(1, Relaxed);
                if self.writer.pushed(&key, &found) || self.index.involves_writer(&key) {
                    self.enqueue(key).await?;
                }
            }
        }
    }

    async fn enqueue(&mut self, key: RefKey) -> Result<(), Status> {
        self.queue.push(key);
        if self.queue.len() >= REF_BATCH_SIZE {
            self.flush().await?;
        }
        Ok(())
    }

    /// Reverts the queued refs.
    async fn flush(&mut self) -> Result<(), Status> {
        let cluster = &self.job.cluster;
        let mut finished = Vec::new();
        for attempt in 1..=MAX_ATTEMPTS {
            let pass = self.job.state().retention.next_pass();
            let steps = self.plan_queue().await?;
            if self.is_confirmed {
                for command in commands(&steps, cluster.now()) {
                    cluster.propose(command).await?;
                }
                if pass != self.job.state().retention.next_pass() {
                    // A retention pass has ended without seeing these refs, so mark them again.
                    self.check_blobs(&steps).await;
                }
            }
            for mut step in steps {
                if self.is_confirmed && !step.is_done(cluster.applied(&step.key)?.as_ref()) {
                    if attempt < MAX_ATTEMPTS {
                        self.queue.push(step.key);
                        continue;
                    }
                    step.skip("it keeps changing; revoke the writer's access first".into());
                }
                self.report(&step).await;
                finished.push(step.key);
            }
        }
        // By now the index has the entries of this batch, which would otherwise pile up.
        finished.iter().for_each(|key| self.index.forget(key));
        Ok(())
    }

    async fn plan_queue(&mut self) -> Result<Vec<Step>, Status> {
        let cluster = &self.job.cluster;
        let writer = &self.writer;
        let consensus = &*cluster.consensus;
        let now = cluster.now();
        let mut refs = Vec::new();
        for key in mem::take(&mut self.queue) {
            refs.push((cluster.applied(&key)?, key));
        }
        // The index has to be at least as new as the refs, or a replacement would look like a
        // creation.
        self.index
            .catch_up(consensus, writer)
            .await
            .map_err(to_status)?;
        let steps = refs.into_iter().map(|(current, key)| {
            let timeline = self
                .index
                .timeline(consensus, &key, current.as_ref(), writer)?;
            Step::plan(key, current, &timeline, writer, &self.releases, now)
        });
        let mut steps = steps.collect::<Result<Vec<_>, _>>().map_err(to_status)?;
        let obstacles = self.check_blobs(&steps).await;
        for (step, obstacle) in steps.iter_mut().zip(obstacles) {
            match obstacle {
                Ok(None) => {}
                Ok(Some(reason)) => step.restore_nothing(reason),
                Err(outage) => {
                    self.summary.unchecked_refs += 1;
                    step.restore_nothing(format!(
                        "the previous value is unavailable: {}",
                        outage.message()
                    ));
                }
            }
            let blocks = step.blocks.len() as u64;
            let records = step.block_records().count() as u64;
            if let Some(left) = self.free_blocks.checked_sub(records) {
                self.free_blocks = left;
                self.summary.blocked_pushes += blocks;
            } else {
                self.summary.unblocked_pushes += blocks;
                step.blocks.clear();
            }
        }
        Ok(steps)
    }

    async fn check_blobs(&self, steps: &[Step]) -> Vec<Result<Option<String>, Status>> {
        let checks = Vec::from_iter(steps.iter().map(|step| self.blobs.obstacle(step)));
        stream::iter(checks)
            .buffered(MAX_CONCURRENT_CHECKS)
            .collect()
            .await
    }

    async fn report(&mut self, step: &Step) {
        let summary = &mut self.summary;
        summary.restored_refs += u64::from(step.action == Action::Restore);
        summary.removed_refs += u64::from(step.action == Action::Remove);
        summary.skipped_refs += u64::from(step.action == Action::Skip);
        summary.restored_pins += step.restored_pins.len() as u64;
        summary.removed_pins += step.removed_pins.len() as u64;
        if let Some(reverted) = step.report() {
            self.sender.send(response(Event::Ref(reverted))).await;
        }
    }

    /// Requests a retention pass and an archive round, so that the changed refs need not wait for
    /// the daily ones.
    async fn request_background_work(&self) -> Result<(), Status> {
        let cluster = &self.job.cluster;
        let summary = &self.summary;
        let changes = summary.restored_refs + summary.removed_refs + summary.removed_pins;
        if self.is_confirmed && changes > 0 {
            cluster.propose(Command::RequestPass).await?;
            if self.job.state().archive.is_some() {
                let step = ArchiveStep::Request;
                cluster.propose(Command::ChangeArchive { step }).await?;
            }
        }
        Ok(())
    }

    /// Counts and removes the writer's action results and key-value entries.
    async fn remove_results(&mut self) -> Result<(), Status> {
        let results = &self.job.results;
        let summary = &mut self.summary;
        let filter = ResultFilter {
            written_by: self.writer.pattern.canonical().into(),
            since: Some(self.writer.since),
            ..ResultFilter::default()
        };
        let mut rows = pin!(results.results(filter.clone()).await?);
        let mut may_have_any = false;
        while let Some(row) = rows.try_next().await? {
            may_have_any = true;
            self.search.searched.fetch_add(1, Relaxed);
            match row.value_bytes {
                _ if !row.silent.is_empty() => summary.silent_nodes.push(row.silent),
                Some(_) => summary.removed_values += 1,
                None => summary.removed_results += 1,
            }
        }
        // Purges are stored permanently and their number is limited, so skip one that would match
        // nothing.
        if self.is_confirmed && may_have_any {
            results.purge_results(filter).await?;
        }
        Ok(())
    }
}
