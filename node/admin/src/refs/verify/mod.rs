//! `weir ref verify`: checks that a client would get each selected ref now.
//!
//! A ref has to pass the checks of a fetch, and every blob of it has to be on the nodes or in the
//! archive. Unlike a fetch, verification trusts no earlier check and does not count as a use.

mod bucket;
mod copies;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeSet, HashSet},
    num::NonZeroUsize,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use futures::TryStreamExt;
use lru::LruCache;
use tonic::Status;
use weir_core::{Digest, Error, blob::batches_by_size, memory};
use weir_metadata::{ClusterState, Ref, RefKey, damage::Damage};
use weir_proto::cluster::{VerifiedRef, VerifyRefsRequest, VerifyRefsResponse};
use weir_replication::retention::{DistinctBytes, report_damage};

use self::copies::{BATCH_BLOBS, Copies, CopyCounter};
use crate::{
    progress::{Updates, with_progress},
    refs::{
        Refs, Selection,
        damage::{Checker, unreadable},
        pins::Actor,
    },
    to_status,
};

/// Maximum number of blobs whose results are cached, so that a blob which several refs share is
/// checked once. The cache for the nodes takes 12 MB, and so does the one for the archive.
const MAX_CACHED_BLOBS: NonZeroUsize = NonZeroUsize::new(100_000).unwrap();

/// Maximum size of the blobs that are checked together, so that the progress keeps moving.
const BATCH_BYTES: u64 = 512 << 20;

/// Maximum number of missing blobs that the result of one ref lists.
const MAX_LISTED_BLOBS: usize = 5;

/// The reason reported for a ref that is a miss although the archive has all of its blobs.
const ARCHIVE_NOT_USED: &str =
    "it is recorded as damaged, so its archived copy is not used; run `weir archive sync`";

/// State of one VerifyRefs call.
struct Run<'a> {
    job: &'a Refs,
    checker: Checker<'a>,
    reads: bool,
    cached_copies: LruCache<Digest, Copies>,
    /// Blobs that this run has read from the bucket.
    intact_in_archive: LruCache<Digest, ()>,
    progress: &'a Progress,
}

/// The counters of [`VerifyRefsResponse`].
#[derive(Default)]
struct Progress {
    checked_blobs: AtomicU64,
    checked_bytes: AtomicU64,
    total_bytes: AtomicU64,
}

impl Refs {
    /// Verifies the selected refs, and streams a result for each. `may_see` selects the instances
    /// that the operator is allowed to see.
    pub(crate) async fn verify_refs(
        self: &Arc<Self>,
        request: VerifyRefsRequest,
        may_see: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Result<Updates<VerifyRefsResponse>, Status> {
        let filter = request.filter.unwrap_or_default();
        let selection = self.release_selection(filter, Actor::Operator).await?;
        let job = Arc::clone(self);
        let counters = Arc::<Progress>::default();
        let counted = Arc::clone(&counters);
        let message = move |verified| VerifyRefsResponse {
            checked_blobs: counted.checked_blobs.load(Relaxed),
            checked_bytes: counted.checked_bytes.load(Relaxed),
            total_bytes: counted.total_bytes.load(Relaxed),
            verified,
        };
        let progress = message.clone();
        Ok(with_progress(
            move || progress(None),
            |sender| async move {
                let mut run = Run {
                    job: &job,
                    checker: job.checker(),
                    reads: request.read,
                    cached_copies: LruCache::sparse(memory::scaled_entries(MAX_CACHED_BLOBS)),
                    intact_in_archive: LruCache::sparse(memory::scaled_entries(MAX_CACHED_BLOBS)),
                    progress: &counters,
                };
                let verifying = async {
                    let mut pages = pin!(job.pages(&selection, false));
                    while let Some(page) = pages.try_next().await? {
                        for mut one in page.into_iter().filter(|one| may_see(&one.key.instance)) {
                            let mut verified = run.verify(&one.key, &mut one.found).await;
                            verified.row = Some(one.into_row()?);
                            sender.send(message(Some(verified))).await;
                        }
                    }
                    Ok(message(None))
                };
                let measuring = async {
                    let bytes = job.distinct_bytes(&selection, &may_see).await;
                    counters.total_bytes.store(bytes.unwrap_or(0), Relaxed);
                    std::future::pending().await
                };
                tokio::select! {
                    biased;
                    last = verifying => last,
                    never = measuring => never,
                }
            },
        ))
    }

    /// Estimates the size of the distinct blobs of the selected refs, from the manifests that can
    /// be read now.
    async fn distinct_bytes(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
        may_see: impl Fn(&str) -> bool,
    ) -> Result<u64, Status> {
        let mut pages = pin!(self.pages(selection, false));
        let mut bytes = DistinctBytes::default();
        while let Some(page) = pages.try_next().await? {
            for one in page {
                if may_see(&one.key.instance) {
                    let (_, closure) = self.with_closure(one.found, &selection.actor).await;
                    closure.iter().flatten().for_each(|blob| bytes.add(blob));
                }
            }
        }
        Ok(bytes.total())
    }
}

impl Run<'_> {
    /// Verifies a ref, and completes its flags.
    async fn verify(&mut self, key: &RefKey, found: &mut Ref) -> VerifiedRef {
        let consensus = &*self.job.cluster.consensus;
        let state = consensus.state().borrow().clone();
        let is_archived = state.is_archived(found);
        let is_pinned = found.is_pinned_at(self.job.cluster.now());
        let may_wait = !is_archived && state.archive.is_some() && !found.value.index_only;
        let is_waiting = may_wait && self.job.awaits_archive(key, found).await;
        let mut result = VerifiedRef {
            archive: match () {
                () if is_archived => "archived",
                () if is_waiting => "waiting",
                () => "none",
            }
            .into(),
            ..VerifiedRef::default()
        };
        let mut lost = Vec::new();
        if let Err(status) = self
            .check_ref(&state, key, found, &mut result, &mut lost)
            .await
        {
            result.unknown += 1;
            result.detail = status.message().into();
        }
        found.flags = self.job.flags_of(key, found).await;
        if found.needs_inspection(key) && lost.is_empty() && result.unknown == 0 {
            result.unknown = 1;
            result.detail = "the outcome of its build cannot be read".into();
        }
        result.missing = lost.len() as u64;
        result.missing_blobs = lost
            .iter()
            .take(MAX_LISTED_BLOBS)
            .map(Digest::to_string)
            .collect();
        if let Some(&blob) = lost.first().filter(|_| is_pinned || is_archived) {
            let damage = Damage {
                revision: found.revision,
                blob,
            };
            // The result is valid even if the damage cannot be recorded, as when there is no
            // quorum.
            let _ = report_damage(consensus, vec![(key.clone(), damage)]).await;
            if is_archived {
                result.archive = "damaged".into();
            }
        }
        result
    }

    /// Fills in the result of a ref, and adds the blobs that are certainly lost to `lost`.
    async fn check_ref(
        &mut self,
        state: &ClusterState,
        key: &RefKey,
        found: &Ref,
        result: &mut VerifiedRef,
        lost: &mut Vec<Digest>,
    ) -> Result<(), Status> {
        let is_archived = state.is_archived(found);
        let Some(mut needed) = self.closure(found, is_archived).await? else {
            lost.extend(found.value.manifest);
            return Ok(());
        };
        // The blobs that only the nodes can supply; `None` if that is not known.
        let mut unarchived = if is_archived {
            self.check_archive(&needed, result).await
        } else {
            Some(needed.iter().copied().collect())
        };
        let unlisted = self
            .job
            .unlisted(key, found)
            .await
            .map_err(to_status)?
            .blobs;
        if let Some(unarchived) = &mut unarchived {
            unarchived.extend(&unlisted);
        }
        needed.extend(unlisted);
        for (blob, copies) in self.check_nodes(state, needed, result).await {
            match unarchived.as_ref().map(|blobs| blobs.contains(&blob)) {
                Some(false) if state.relies_on_archive(key, found) => {}
                Some(false) => result.miss = ARCHIVE_NOT_USED.into(),
                Some(true) if copies.is_lost => lost.push(blob),
                _ => result.unknown += 1,
            }
        }
        if lost.is_empty()
            && let Some(hidden) = self.checker.hidden(key, found).await?
        {
            result.miss = hidden.to_string();
        }
        Ok(())
    }

    /// Returns the blobs in the closure of a ref, or `None` if its manifest is lost.
    async fn closure(&self, found: &Ref, is_archived: bool) -> Result<Option<Vec<Digest>>, Status> {
        let job = &self.job;
        if found.value.index_only {
            return Ok(Some(Vec::new()));
        }
        let mut closure = job.retention.closure(found).await;
        if matches!(closure, Err(Error::Corrupt(_))) {
            // The damaged copies are quarantined now. A node that is down may have another one.
            closure = job.retention.closure(found).await;
        }
        match closure {
            Err(_) if is_archived => job.archive.closure(found).await.map_err(unreadable),
            Err(Error::NotFound(_) | Error::Corrupt(_)) => Ok(None),
            closure => closure.map(Some).map_err(to_status),
        }
    }

    /// Fills in the state of the archive, and returns the blobs that are missing from it, or `None`
    /// if it cannot be read.
    async fn check_archive(
        &mut self,
        closure: &[Digest],
        result: &mut VerifiedRef,
    ) -> Option<HashSet<Digest>> {
        let absent = self.absent_from_archive(closure).await;
        match &absent {
            Ok(absent) if absent.is_empty() => {}
            Ok(_) => result.archive = "damaged".into(),
            Err(status) => {
                result.archive = "unreachable".into();
                result.detail = status.message().into();
            }
        }
        absent.ok()
    }

    async fn absent_from_archive(&mut self, closure: &[Digest]) -> Result<HashSet<Digest>, Status> {
        let absent = self.checker.archive().await?.absent(closure, false).await;
        let mut absent = HashSet::from_iter(absent.map_err(unreadable)?);
        if self.reads {
            let mut unread = closure.to_vec();
            unread.retain(|digest| {
                !absent.contains(digest) && self.intact_in_archive.get(digest).is_none()
            });
            let damaged = bucket::find_unreadable(&*self.job.archive.reader, unread).await;
            absent.extend(damaged.map_err(|error| unreadable(error.into()))?);
            for blob in closure.iter().filter(|blob| !absent.contains(*blob)) {
                self.intact_in_archive.put(*blob, ());
            }
        }
        Ok(absent)
    }

    /// Fills in the counts of blobs, bytes and copies, and returns the blobs of which no copy was
    /// found on the nodes.
    async fn check_nodes(
        &mut self,
        state: &ClusterState,
        blobs: Vec<Digest>,
        result: &mut VerifiedRef,
    ) -> Vec<(Digest, Copies)> {
        let counter = CopyCounter {
            blobs: &self.job.retention,
            state,
            reads: self.reads,
        };
        let mut counted = Vec::with_capacity(blobs.len());
        let mut unknown = Vec::new();
        for blob in BTreeSet::from_iter(blobs) {
            match self.cached_copies.get(&blob) {
                Some(copies) => counted.push((blob, *copies)),
                None => unknown.push(blob),
            }
        }
        (self.progress.checked_blobs).fetch_add(counted.len() as u64, Relaxed);
        let batches = batches_by_size(&unknown, BATCH_BYTES).into_iter();
        for batch in Vec::from_iter(batches.flat_map(|digests| digests.chunks(BATCH_BLOBS))) {
            for (blob, copies) in batch.iter().zip(counter.count(batch).await) {
                self.cached_copies.put(*blob, copies);
                self.progress.checked_blobs.fetch_add(1, Relaxed);
                self.progress.checked_bytes.fetch_add(blob.size, Relaxed);
                counted.push((*blob, copies));
            }
        }
        let mut total = None::<Copies>;
        let mut absent = Vec::new();
        for (blob, copies) in counted {
            result.blobs += 1;
            result.bytes = result.bytes.saturating_add(blob.size);
            total = Some(total.map_or(copies, |total| total.and(copies)));
            if copies.nodes == 0 {
                absent.push((blob, copies));
            }
        }
        let total = total.unwrap_or_default();
        (result.copies, result.zones) = (total.nodes, total.zones);
        result.damaged_copies = total.damaged;
        absent
    }
}
