//! Retention operations for admin commands: pin a ref, preview rules, and inspect blobs.
//!
//! None of them counts as a use of a blob.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use tokio::sync::watch;
use weir_core::{
    Digest, Error,
    blob::{BlobStream, ChunkList, ClusterBlobs, CopyStatus, Frame, Lease, Presence},
};
use weir_metadata::{
    ClusterState, Command, ContentHash, Ref, RefKey, consensus::Consensus, damage::Damage,
    refs::manifest::ArtifactParts,
};

use super::{
    PAGE_REFS,
    chunk_status::{ChunkStatus, chunk_status},
    containing::containing,
    evaluator::RuleEvaluator,
    pass::{Pass, anchors_of, closure},
    rules::{Kept, Rules},
    survey::{ListedName, Survey},
    variants::Variants,
};

/// Maximum number of refs in one damage report. With the longest keys, that is 2 MiB.
const REPORT_BATCH_SIZE: usize = 128;

/// Number of blobs in one lookup that marks them as used. The resulting message between nodes is
/// under 1 MiB.
const TOUCH_BATCH_SIZE: usize = 20_000;

/// Records damaged refs in the cluster state. Refs that are already recorded are skipped, as are
/// new ones once the list is full.
pub async fn report_damage(
    consensus: &dyn Consensus,
    damaged: Vec<(RefKey, Damage)>,
) -> Result<(), Error> {
    let states = consensus.state();
    for refs in damaged.chunks(REPORT_BATCH_SIZE) {
        let state = states.borrow().clone();
        let mut damaged = refs.to_vec();
        let known = &state.retention.damaged;
        damaged.retain(|(key, damage)| {
            let recorded = known.refs.get(key);
            recorded.map_or(!known.has_more, |recorded| {
                recorded.revision != damage.revision
            })
        });
        for (key, Damage { blob, .. }) in &damaged {
            tracing::error!(uri = ?key.uri, %blob, "a pinned or archived ref has lost a blob");
        }
        if !damaged.is_empty() {
            let healed = Vec::new();
            consensus
                .propose(Command::ReportDamage { damaged, healed })
                .await?;
        }
    }
    Ok(())
}

/// The retention operations that admin commands run on demand. Cheap to clone.
#[derive(Clone)]
pub struct RetentionAdmin {
    blobs: Arc<dyn ClusterBlobs>,
    state: watch::Receiver<Arc<ClusterState>>,
    listed_name: ListedName,
    variants: Variants,
}

impl RetentionAdmin {
    #[must_use]
    pub fn new(blobs: Arc<dyn ClusterBlobs>, state: watch::Receiver<Arc<ClusterState>>) -> Self {
        let variants = Variants::new(Arc::clone(&blobs));
        Self {
            blobs,
            state,
            variants,
            listed_name: ListedName::default(),
        }
    }

    /// Sets the names under which surveys count the usage of instances.
    #[must_use]
    pub fn listing_by(self, listed_name: ListedName) -> Self {
        Self {
            listed_name,
            ..self
        }
    }

    /// Marks the closure of a ref for a retention pass. Returns a blob of the closure that no node
    /// holds, if there is one. An archived ref is neither marked nor checked.
    ///
    /// Fails if a blob was not found and a node did not respond.
    pub async fn keep(&self, found: &Ref, pass: u32) -> Result<Option<Digest>, Error> {
        if self.state.borrow().is_archived(found) {
            return Ok(None);
        }
        let closure = match self.closure(found).await {
            Err(Error::NotFound(manifest)) => return Ok(Some(manifest)),
            closure => closure?,
        };
        self.mark(&closure, pass).await
    }

    /// Like [`Self::keep`], but for an arbitrary list of blobs.
    pub async fn mark(&self, blobs: &[Digest], pass: u32) -> Result<Option<Digest>, Error> {
        let marked = self.blobs.mark(blobs, pass).await?;
        let failure = marked.unreached.into_values().next();
        match (marked.absent.first(), failure) {
            (Some(_), Some(error)) => Err(error),
            (absent, _) => Ok(absent.copied()),
        }
    }

    /// Records a use of all blobs of a ref, without granting them a lease.
    pub async fn touch(&self, found: &Ref) -> Result<(), Error> {
        for batch in self.closure(found).await?.chunks(TOUCH_BATCH_SIZE) {
            self.blobs.find_missing(batch, Lease::of(0)).await?;
        }
        Ok(())
    }

    /// Opens a blob without counting that as a use. See [`ClusterBlobs::peek`].
    pub async fn peek(&self, blob: Digest) -> Result<BlobStream, Error> {
        self.blobs.peek(blob).await
    }

    /// Reads several blobs without counting that as a use. See [`ClusterBlobs::peek_batch`].
    pub async fn read_batch(&self, blobs: &[Digest]) -> HashMap<Digest, bytes::Bytes> {
        self.blobs.peek_batch(blobs).await
    }

    /// Like [`Self::read_batch`], but returns the stored frames of small blobs without verifying
    /// them, and omits purged blobs.
    pub async fn read_frames_batch(&self, blobs: &[Digest]) -> HashMap<Digest, Vec<Frame>> {
        let mut read = self.blobs.peek_frames_batch(blobs).await;
        let state = self.state.borrow();
        read.retain(|blob, _| !state.blob_purges.contains(&blob.hash));
        read
    }

    /// Determines which of the blobs are held, and which are lost. See [`ClusterBlobs::presence`].
    pub async fn presence(&self, blobs: BTreeSet<Digest>) -> Presence {
        self.blobs.presence(blobs).await
    }

    /// Returns the chunk lists of the blobs that are stored as chunks. See
    /// [`ClusterBlobs::stored_as`].
    pub async fn stored_as(
        &self,
        blobs: &[Digest],
    ) -> Result<HashMap<Digest, Arc<ChunkList>>, Error> {
        self.blobs.stored_as(blobs).await
    }

    /// Returns the blobs that a ref needs. Fails with [`Error::NotFound`] if its manifest is
    /// certainly absent.
    pub async fn closure(&self, found: &Ref) -> Result<Vec<Digest>, Error> {
        let mut read = HashMap::new();
        if let Some(manifest) = found.value.manifest {
            read.insert(manifest, self.blobs.peek_whole(manifest).await?);
        }
        let closure = closure(found, &read, found.parts())?;
        Ok(closure.into_iter().map(|(digest, _)| digest).collect())
    }

    /// Reads the closures of several refs in one batch, with the artifact parts that each blob
    /// belongs to. Yields `None` for a ref whose manifest cannot be read now.
    pub async fn closures(
        &self,
        refs: &[(RefKey, Ref)],
    ) -> impl Iterator<Item = Option<Vec<(Digest, ArtifactParts)>>> {
        let manifests: BTreeSet<_> = refs
            .iter()
            .filter_map(|pair| pair.1.value.manifest)
            .collect();
        let read = self.blobs.peek_batch(&Vec::from_iter(manifests)).await;
        (refs.iter()).map(move |(_, found)| closure(found, &read, found.parts()).ok())
    }

    /// Surveys all refs to count what `rules` would retain at the Unix time `now`. After each page,
    /// awaits `progress` with the number of refs so far.
    pub async fn survey<F: Future<Output = ()>>(
        &self,
        consensus: &dyn Consensus,
        rules: Rules,
        now: u64,
        mut progress: impl FnMut(u64) -> F,
    ) -> Result<Survey, Error> {
        let state = self.state.borrow().clone();
        let evaluator = RuleEvaluator::new(Arc::new(rules), self.variants.clone());
        let mut pass = Pass::new(None, &state, evaluator, now);
        pass.listed_name = self.listed_name.clone();
        let mut reached = None;
        let mut count = 0;
        loop {
            let page = consensus.applied_refs(reached.as_ref(), PAGE_REFS).await?;
            let Some((last, _)) = page.last() else {
                return Ok(pass.survey);
            };
            reached = Some(last.clone());
            count += page.len() as u64;
            let presence = self.blobs.presence(anchors_of(&page)).await;
            pass.take(&*self.blobs, consensus, page, &presence, now)
                .await?;
            progress(count).await;
        }
    }

    /// Opens a blob as a stream. A purged blob is reported as not found.
    pub async fn read(&self, blob: Digest) -> Result<BlobStream, Error> {
        // A lagging node may still have a copy of a purged blob.
        if self.state.borrow().blob_purges.contains(&blob.hash) {
            return Err(Error::NotFound(blob));
        }
        if blob.is_empty_blob() {
            Ok(Box::pin(futures::stream::empty()))
        } else {
            self.blobs.peek(blob).await
        }
    }

    /// Determines for each ref whether it needs a blob with one of these hashes. The result is an
    /// error for a ref whose manifest cannot be read now.
    pub async fn containing(
        &self,
        refs: &[&Ref],
        hashes: &BTreeSet<ContentHash>,
    ) -> Vec<Result<bool, Error>> {
        let state = self.state.borrow().clone();
        containing(&*self.blobs, &state, refs, hashes).await
    }

    /// Returns the status of a blob's copies on each node. See [`ClusterBlobs::locate`].
    pub async fn locate(&self, blob: Digest) -> Vec<CopyStatus> {
        self.blobs.locate(blob).await
    }

    /// Returns the status of each stored blob's copies, and verifies them if `read` is set. See
    /// [`ClusterBlobs::check_copies`].
    pub async fn check_copies(&self, stored: &[Digest], read: bool) -> Vec<Vec<CopyStatus>> {
        self.blobs.check_copies(stored, read).await
    }

    /// Checks the presence of each chunk of a blob. Returns `None` if the blob is not stored as
    /// chunks.
    pub async fn chunk_status(&self, blob: Digest) -> Result<Option<ChunkStatus>, Error> {
        chunk_status(&*self.blobs, blob).await
    }

    /// Evaluates the rules for a page of refs from [`Consensus::applied_refs`].
    pub async fn evaluate(
        &self,
        consensus: &dyn Consensus,
        rules: &Arc<Rules>,
        page: &[(RefKey, Ref)],
        now: u64,
    ) -> Result<Vec<Kept>, Error> {
        let idle = self.blobs.presence(anchors_of(page)).await.idle;
        RuleEvaluator::new(Arc::clone(rules), self.variants.clone())
            .evaluate(consensus, page, &idle, now)
            .await
    }
}
