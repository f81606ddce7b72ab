//! Purges blobs for an operator, and removes the refs that contain them.
//!
//! ```text
//! find the other hashes ─► search refs ─► (confirmed, no pins) ─► purge ─► search again, remove
//! ```
//!
//! Blobs that may be stored as chunks are purged through `chunk_search`. Last, the records of the
//! action cache are searched for [other forms](weir_cache::parts) of the blobs, and the purge is
//! repeated if there are any. Gateways notice the forms that are uploaded after the first purge.
//!
//! The second search finds what was pushed during the first. Later pushes are discarded by their
//! gateway (`service::publish`). From the purge on, the refs are misses even before they are
//! removed.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use futures::TryStreamExt;
use tonic::Status;
use weir_auth::access::Access;
use weir_cache::parts::Forms;
use weir_core::{
    BlobHash, Digest, DigestFunction, Error, Keyspace, blob::SMALL_BLOB_BYTES,
    types::hasher::Hasher,
};
use weir_metadata::{
    ClusterState, Command, ContentHash, Ref, RefKey, ResultFilter, purges::MAX_PURGED_ACTIONS,
};
use weir_monitor::status::count_phrase;
use weir_proto::cluster::{
    BlobHashes, PurgeBlobsRequest, PurgeBlobsResponse, purge_blobs_response::Event,
};
use weir_replication::chunking::purge::ChunkSurvey;

use crate::{
    progress::{UpdateSender, Updates, run_to_completion},
    purges::{self, Purges, chunks},
    refs::{PAGE_REFS, REF_BATCH_SIZE, row},
    to_status,
};

/// Maximum number of events queued for a slow client.
const MAX_QUEUED_EVENTS: usize = 256;

/// Maximum number of revisions that the first search remembers as clean (about 40 MB). The second
/// search reads the manifests of all other revisions again.
const MAX_CLEAN_REVISIONS: usize = 2_000_000;

/// State of one PurgeBlobs call.
struct Run {
    job: Arc<Purges>,
    operator: String,
    include_pinned: bool,
    events: UpdateSender<PurgeBlobsResponse>,
    /// The hashes of all blobs, and of the chunked blobs that have one of them as a chunk.
    hashes: BTreeSet<ContentHash>,
    /// The parts that the operator has computed from the files.
    known_forms: Forms,
    /// Revisions of refs that contain none of the blobs.
    clean: HashSet<u64>,
}

/// The refs of one page that contain one of the blobs, or that could not be checked. Their expired
/// pins are left out.
#[derive(Default)]
struct Page {
    containing: Vec<(RefKey, Ref)>,
    unchecked: Vec<(RefKey, Ref)>,
}

/// Position of a search.
#[derive(Default)]
struct Cursor {
    after: Option<RefKey>,
    searched: u64,
}

impl Purges {
    /// Starts a purge, or a dry run, and streams its events. Once the blobs are purged, their refs
    /// are removed even if the stream is dropped.
    pub(crate) async fn purge_blobs(
        self: &Arc<Self>,
        request: PurgeBlobsRequest,
        operator: String,
    ) -> Result<Updates<PurgeBlobsResponse>, Status> {
        let blobs = purges::parse(&request.blobs)?;
        self.cluster.consensus.opened().await.map_err(to_status)?;
        let state = self.cluster.fresh_state().await?;
        // Try the purge on a copy first, so that a dry run fails where the purge would, and no
        // purge is left half done.
        let mut trial = state.blob_purges.clone();
        for hashes in &blobs {
            trial.add(hashes, 0).map_err(Status::failed_precondition)?;
        }
        let sizes = request.blobs.iter().map(|blob| blob.size).collect();
        let parts = request
            .blobs
            .iter()
            .flat_map(|blob| blob.parts.as_chunks().0);
        let known_forms = Forms {
            parts: parts.copied().collect(),
            ..Forms::default()
        };
        let job = Arc::clone(self);
        Ok(run_to_completion(MAX_QUEUED_EVENTS, |events| async move {
            let mut run = Run {
                job,
                operator,
                include_pinned: request.include_pinned,
                events,
                hashes: BTreeSet::new(),
                known_forms,
                clean: HashSet::new(),
            };
            run.run(&state, blobs, sizes, request.confirmed).await
        }))
    }

    /// Finds a blob with one of these hashes in any keyspace of the cluster.
    async fn find_by_hash(
        &self,
        hashes: &BTreeSet<ContentHash>,
        namespaces: &BTreeSet<u32>,
    ) -> Option<Digest> {
        for ContentHash(hash) in hashes.iter().copied() {
            for namespace in namespaces {
                for function in DigestFunction::ALL {
                    let space = Keyspace::of_namespace(*namespace).hashed_by(function);
                    let blob = BlobHash { hash, space };
                    // An error only means that a node which may have the blob is down.
                    if let Ok(Some(size)) = self.finder.store.size_of(blob).await {
                        return Some(blob.with_size(size));
                    }
                }
            }
        }
        None
    }

    /// Hashes a stored blob with every digest function.
    async fn all_hashes(&self, blob: Digest) -> Result<BTreeSet<ContentHash>, Error> {
        let mut hashers = DigestFunction::ALL.map(Hasher::new);
        let mut chunks = self.retention.read(blob).await?;
        while let Some(chunk) = chunks.try_next().await? {
            hashers.iter_mut().for_each(|hasher| hasher.update(&chunk));
            tokio::task::yield_now().await;
        }
        Ok(hashers.map(|hasher| ContentHash(hasher.finish())).into())
    }
}

impl Run {
    async fn run(
        &mut self,
        state: &ClusterState,
        mut blobs: Vec<BTreeSet<ContentHash>>,
        mut sizes: Vec<Option<u64>>,
        confirmed: bool,
    ) -> Result<(), Status> {
        let access = Access::read(&state.access.text).unwrap_or_default();
        let namespaces = access.namespaces();
        let mut are_all_small = true;
        for (hashes, given_size) in blobs.iter_mut().zip(&mut sizes) {
            *hashes = state.blob_purges.with_aliases(hashes);
            let stored = self.job.find_by_hash(hashes, &namespaces).await;
            if let Some(blob) = stored.filter(|_| hashes.len() < DigestFunction::ALL.len()) {
                match self.job.all_hashes(blob).await {
                    Ok(all) => hashes.extend(all),
                    Err(error) => {
                        tracing::warn!(%blob, %error, "cannot compute the other hashes of a blob")
                    }
                }
            }
            self.hashes.extend(hashes.iter());
            let hashes = hashes.iter().map(ContentHash::to_string).collect();
            let size = stored.map(|blob| blob.size);
            *given_size = size.or(*given_size);
            are_all_small &= given_size.is_some_and(|number| number <= SMALL_BLOB_BYTES);
            self.send(Event::Blob(BlobHashes {
                hashes,
                size,
                ..BlobHashes::default()
            }))
            .await;
        }
        let mut survey = self.first_survey(are_all_small).await?;
        let incomplete = survey.incomplete.iter();
        self.hashes
            .extend(incomplete.map(|(blob, _)| ContentHash(blob.hash)));
        self.add_split_archived_blobs(state).await;
        let search = self.job.chunk_search();
        if !confirmed {
            search.spare_files(&mut survey, &self.hashes).await?;
            self.send_chunks(&survey).await;
            return self.list(|_| true).await.map(drop);
        }
        if !self.include_pinned {
            let pinned = self.list(Ref::has_pins).await?;
            if pinned > 0 {
                return Err(Status::failed_precondition(format!(
                    "nothing was purged: {} the blob, or cannot be \
                     checked; add --include-pinned to remove pinned refs too",
                    count_phrase(pinned, "pinned ref contains", "pinned refs contain")
                )));
            }
        }
        if !are_all_small {
            survey = search
                .purge(&blobs, &self.known_forms, self.job.cluster.now())
                .await?;
            blobs.iter().for_each(|hashes| self.log_purge(hashes));
        } else {
            for blob in &blobs {
                let hashes = blob.clone();
                let at = self.job.cluster.now();
                self.job
                    .cluster
                    .propose(Command::PurgeBlob { hashes, at })
                    .await?;
                self.log_purge(blob);
            }
        }
        self.send_chunks(&survey).await;
        let unfinished = |what| {
            move |status: Status| {
                let message = format!(
                    "the blobs are purged, but not all of their {what}; run the command again: {}",
                    status.message()
                );
                Status::new(status.code(), message)
            }
        };
        self.remove_refs()
            .await
            .map_err(unfinished("refs are removed"))?;
        let erased = self.erase_other_forms(&blobs, &sizes).await;
        erased.map_err(unfinished("parts are erased"))
    }

    /// Removes the values and results that hold one of the purged blobs in another form, and has the
    /// nodes erase that.
    async fn erase_other_forms(
        &self,
        blobs: &[BTreeSet<ContentHash>],
        sizes: &[Option<u64>],
    ) -> Result<(), Status> {
        let job = &self.job;
        let hashes = blobs.iter().flatten().copied().collect();
        let mut forms = job
            .finder
            .forms_of(&hashes, sizes)
            .await
            .map_err(to_status)?;
        for actions in forms.actions.chunks(MAX_PURGED_ACTIONS) {
            let results = ResultFilter {
                actions: actions.to_vec(),
                ..ResultFilter::default()
            };
            let at = job.cluster.now();
            job.cluster
                .propose(Command::PurgeResultsAt { results, at })
                .await?;
        }
        forms
            .parts
            .retain(|part| !self.known_forms.parts.contains(part));
        if !forms.parts.is_empty() || !forms.containers.is_empty() {
            job.chunk_search()
                .purge(blobs, &forms, job.cluster.now())
                .await?;
        }
        Ok(())
    }

    /// Surveys the chunks that the purge affects. Small blobs have no chunks, so their purge
    /// proceeds even if the survey fails. It then misses only the refs of chunked blobs that have a
    /// purged blob as a chunk.
    async fn first_survey(&self, are_all_small: bool) -> Result<ChunkSurvey, Status> {
        match self
            .job
            .chunk_search()
            .survey(&self.hashes, &self.known_forms.parts)
            .await
        {
            Err(error) if are_all_small => {
                tracing::warn!(%error, "cannot check whether a purged blob is a chunk");
                Ok(ChunkSurvey::default())
            }
            Ok(survey) if are_all_small => Ok(ChunkSurvey {
                incomplete: survey.incomplete,
                ..ChunkSurvey::default()
            }),
            survey => Ok(survey?),
        }
    }

    /// Adds the hashes of archived blobs that are split into pieces, one of which is a purged blob.
    /// If the bucket cannot be read, the purge proceeds, and the refs of such blobs become damaged.
    async fn add_split_archived_blobs(&mut self, state: &ClusterState) {
        if state.archive.is_none() {
            return;
        }
        let archive = &self.job.archive;
        let search = async {
            archive
                .snapshot()
                .await?
                .blobs_with_pieces(&self.hashes)
                .await
        };
        match search.await {
            Ok(blobs) => self
                .hashes
                .extend(blobs.iter().map(|digest| ContentHash(digest.hash))),
            Err(error) => {
                tracing::warn!(%error, "cannot check whether a purged blob is an archived chunk")
            }
        }
    }

    /// Uses the archive to check whether a ref contains one of the blobs, for when the nodes cannot
    /// supply its manifest. Returns `None` if the ref is not archived, or the archive cannot be
    /// read now.
    async fn archived_contains(&self, found: &Ref) -> Option<bool> {
        let job = &self.job;
        job.cluster
            .consensus
            .state()
            .borrow()
            .is_archived(found)
            .then_some(())?;
        let closure = job.archive.closure(found).await.ok()?.unwrap_or_default();
        Some(
            closure
                .iter()
                .any(|blob| self.hashes.contains(&ContentHash(blob.hash))),
        )
    }

    async fn send_chunks(&self, survey: &ChunkSurvey) {
        if let Some(report) = chunks::report(survey) {
            self.send(Event::Chunks(report)).await;
        }
    }

    fn log_purge(&self, hashes: &BTreeSet<ContentHash>) {
        let names: Vec<_> = hashes.iter().map(ContentHash::to_string).collect();
        tracing::info!(operator = self.operator, hashes = ?names, "an operator purged a blob");
    }

    /// Sends the selected refs among those that contain one of the blobs or cannot be checked, and
    /// returns their number.
    async fn list(&mut self, is_selected: fn(&Ref) -> bool) -> Result<usize, Status> {
        let mut cursor = Cursor::default();
        let mut count = 0;
        while let Some(mut page) = self.next_page(&mut cursor).await? {
            page.containing.retain(|(_, found)| is_selected(found));
            page.unchecked.retain(|(_, found)| is_selected(found));
            count += page.containing.len() + page.unchecked.len();
            for (key, found) in page.containing {
                self.send(Event::Containing(row(key, found))).await;
            }
            for (key, found) in page.unchecked {
                self.send(Event::Unchecked(row(key, found))).await;
            }
            if self.events.is_disconnected() {
                return Err(Status::cancelled("the operator has disconnected"));
            }
        }
        Ok(count)
    }

    async fn remove_refs(&mut self) -> Result<(), Status> {
        let reason = format!(
            "an operator purged a blob that it contains: {}",
            self.operator
        );
        let mut cursor = Cursor::default();
        let mut had_pins = false;
        while let Some(page) = self.next_page(&mut cursor).await? {
            for refs in page.containing.chunks(REF_BATCH_SIZE) {
                let consensus = &self.job.cluster.consensus;
                let revisions = refs
                    .iter()
                    .map(|(key, found)| (key.clone(), found.revision));
                let spare_pins = (!self.include_pinned).then(|| self.job.cluster.now());
                let removal = Command::removal(revisions.collect(), &reason, spare_pins);
                self.job.cluster.propose(removal).await?;
                for (key, found) in refs.iter().cloned() {
                    had_pins |= found.has_pins();
                    let left = consensus.applied_ref(&key).map_err(to_status)?;
                    let event = match left.filter(|left| left.revision == found.revision) {
                        // The ref was pinned after the first search.
                        Some(left) => Event::Containing(row(key, left)),
                        None => Event::Removed(row(key, found)),
                    };
                    self.send(event).await;
                }
            }
            for (key, found) in page.unchecked {
                self.send(Event::Unchecked(row(key, found))).await;
            }
        }
        if had_pins {
            // A retention pass releases the other blobs that the removed pins retained.
            self.job.cluster.propose(Command::RequestPass).await?;
        }
        Ok(())
    }

    /// Searches the next page of refs. Returns `None` after the last page.
    async fn next_page(&mut self, cursor: &mut Cursor) -> Result<Option<Page>, Status> {
        let job = &self.job;
        let refs = job
            .cluster
            .consensus
            .applied_refs(cursor.after.as_ref(), PAGE_REFS);
        let mut refs = refs.await.map_err(to_status)?;
        let Some((last, _)) = refs.last() else {
            return Ok(None);
        };
        cursor.after = Some(last.clone());
        cursor.searched += refs.len() as u64;
        refs.retain(|(_, found)| !self.clean.contains(&found.revision));
        let rows: Vec<_> = refs.iter().map(|(_, found)| found).collect();
        let responses = job.retention.containing(&rows, &self.hashes).await;
        let mut page = Page::default();
        let now = self.job.cluster.now();
        for ((key, mut found), contains) in refs.into_iter().zip(responses) {
            found.retain_pins(|_, pin| pin.holds_at(now));
            let contains = match contains {
                Ok(contains) => Some(contains),
                Err(_) => self.archived_contains(&found).await,
            };
            match contains {
                Some(true) => page.containing.push((key, found)),
                None => page.unchecked.push((key, found)),
                // The keys of one push share a revision, but may have lost different parts since.
                Some(false)
                    if found.without.is_empty() && self.clean.len() < MAX_CLEAN_REVISIONS =>
                {
                    self.clean.insert(found.revision);
                }
                Some(false) => {}
            }
        }
        self.send(Event::SearchedRefs(cursor.searched)).await;
        Ok(Some(page))
    }

    async fn send(&self, event: Event) {
        let event = Some(event);
        self.events.send(PurgeBlobsResponse { event }).await;
    }
}
