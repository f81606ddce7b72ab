//! Writes blobs into packs, each once, and reads every pack back.
//!
//! Blobs are read from the nodes, or else from a copy in a pack that is excluded from further use.
//! So the same writer serves archiving, healing, and the rewriting of packs.

use std::{
    collections::{HashMap, HashSet},
    mem,
    sync::Arc,
};

use anyhow::ensure;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt};
use weir_cache::sources::{SourceError, SourceStream};
use weir_core::{
    Digest, Error,
    blob::{ClusterBlobs, SMALL_BLOB_BYTES, Stage, Verified, batches_by_size},
};
use weir_metadata::{ClusterState, archive::PackId};
use weir_replication::chunking::chunk_lengths;

use super::{
    Archive,
    catalog::Catalog,
    objects::{self, blocking},
    pack::{self, List, PackBuilder, Table},
};

/// Total size of the blobs that are read and compressed in one batch.
const BATCH_BYTES: u64 = 2 << 20;

/// Writer of packs; see the [module](self). Added blobs are durable only after [`Self::flush`].
pub(super) struct PackWriter {
    /// The archive's catalog, including the packs that this writer has written.
    pub(super) catalog: Catalog,
    /// Packs whose contents do not count as archived.
    pub(super) excluded: HashSet<PackId>,
    /// The excluded packs in which this writer has found damage.
    pub(super) damaged: Vec<PackId>,
    blobs: Arc<dyn ClusterBlobs>,
    state: Arc<ClusterState>,
    pack_bytes: u64,
    pack: PackBuilder,
    in_pack: HashSet<Digest>,
}

/// Reasons why some blobs could not be written.
#[derive(Default)]
pub(super) struct Gaps {
    /// A blob that is purged, or that neither the nodes nor the bucket have.
    pub(super) lost: Option<Digest>,
    /// Reason why a blob that may still exist cannot be read right now.
    pub(super) unavailable: Option<String>,
}

impl Gaps {
    pub(super) fn is_empty(&self) -> bool {
        self.lost.is_none() && self.unavailable.is_none()
    }

    pub(super) fn note(&mut self, error: SourceError) {
        match error {
            SourceError::NotFound(blob) => self.lost = self.lost.or(Some(blob)),
            SourceError::Failed(cause) => self.unavailable = Some(cause),
        }
    }
}

/// Combines the errors for a blob that could be read neither from the nodes nor from the bucket.
/// The blob counts as lost only if both report it as not found.
pub(super) fn combine_errors(on_nodes: Error, in_bucket: SourceError) -> SourceError {
    match on_nodes {
        Error::NotFound(_) => in_bucket,
        error => error.into(),
    }
}

impl PackWriter {
    pub(super) fn new(archive: &Archive, state: Arc<ClusterState>, catalog: Catalog) -> Self {
        let retired = state
            .archive
            .iter()
            .flat_map(|archive| archive.retired.keys());
        Self {
            catalog,
            excluded: retired.copied().collect(),
            damaged: Vec::new(),
            blobs: Arc::clone(&archive.parts.blobs),
            state,
            pack_bytes: archive.pack_bytes(),
            pack: PackBuilder::default(),
            in_pack: HashSet::new(),
        }
    }

    /// Returns the blobs that have to be written, after verifying the archive's copies of the
    /// others.
    pub(super) async fn missing(&mut self, blobs: &[Digest]) -> anyhow::Result<Vec<Digest>> {
        loop {
            let usable = |pack, _| !self.excluded.contains(&pack);
            let (mut missing, places) = self.catalog.find(blobs, &usable).await?;
            let verified = self.catalog.verify(places).await?;
            if verified.damaged.is_empty() && verified.rejected.is_empty() {
                // A list that is only being moved does not prove that its pieces exist.
                missing.retain(|blob| blob.size > SMALL_BLOB_BYTES || !self.in_pack.contains(blob));
                return Ok(missing);
            }
            self.excluded
                .extend(verified.damaged.union(&verified.rejected));
            self.damaged.extend(verified.damaged);
        }
    }

    /// Adds blobs in the given order. Blobs that cannot be read are skipped, and reported in the
    /// result.
    pub(super) async fn add(&mut self, blobs: &[Digest]) -> anyhow::Result<Gaps> {
        let mut gaps = Gaps::default();
        for batch in batches_by_size(blobs, BATCH_BYTES) {
            let mut small = Vec::new();
            let mut large = Vec::new();
            for blob in self.missing(batch).await? {
                match blob.size {
                    _ if self.is_purged(blob) => gaps.note(SourceError::NotFound(blob)),
                    ..=SMALL_BLOB_BYTES => small.push(blob),
                    _ => large.push(blob),
                }
            }
            let read = self.read_small(&small, &mut gaps).await?;
            self.append(read).await?;
            for blob in large {
                if !self.add_chunked(blob).await? {
                    self.add_large(blob, &mut gaps).await?;
                }
            }
        }
        Ok(gaps)
    }

    /// Adds the list of a large blob, unless the archive already has it.
    pub(super) async fn add_list(&mut self, list: &List) -> anyhow::Result<()> {
        let usable = |pack, _| !self.excluded.contains(&pack);
        if self.catalog.list(list.blob, &usable).await?.is_none() && self.in_pack.insert(list.blob)
        {
            self.pack.add_list(list);
            self.flush_if_full().await?;
        }
        Ok(())
    }

    /// Writes the current pack, and reads it back.
    pub(super) async fn flush(&mut self) -> anyhow::Result<()> {
        if self.pack.is_empty() {
            return Ok(());
        }
        self.in_pack.clear();
        let (file, table, body) = mem::take(&mut self.pack).finish(PackId(rand::random()));
        let bucket = &self.catalog.bucket;
        let name = file.name();
        let buffers = [table.bytes().clone()].into_iter().chain(body);
        let tag = bucket.put(&name, buffers.collect()).await?;
        ensure!(
            objects::check(bucket, &file, true).await?.is_intact(),
            "{name} in the bucket differs from what was written"
        );
        let parsed = Table::parse(&file, table.bytes())?;
        self.catalog.tables.share(table).await;
        Ok(self.catalog.add(file, tag, parsed).await?)
    }

    async fn flush_if_full(&mut self) -> anyhow::Result<()> {
        if self.pack.is_full(self.pack_bytes) {
            self.flush().await
        } else {
            Ok(())
        }
    }

    fn is_purged(&self, blob: Digest) -> bool {
        self.state.blob_purges.contains(&blob.hash)
    }

    /// Reads small blobs in the given order. Blobs that cannot be read are omitted, and recorded in
    /// `gaps`.
    async fn read_small(&self, blobs: &[Digest], gaps: &mut Gaps) -> anyhow::Result<Vec<Verified>> {
        let stored = self.blobs.peek_frames_batch(blobs).await;
        let stored: Vec<_> = stored.into_iter().map(Ok).collect();
        let checked = blocking(move || Verified::check_all_frames(&stored)).await?;
        let by_digest = |blob: Verified| (blob.digest(), blob);
        let mut read: HashMap<_, _> = checked.into_iter().flatten().map(by_digest).collect();
        let rest: Vec<_> = blobs
            .iter()
            .copied()
            .filter(|digest| !read.contains_key(digest))
            .collect();
        if !rest.is_empty() {
            read.extend(self.search(&rest, gaps).await?.into_iter().map(by_digest));
        }
        Ok(blobs.iter().filter_map(|blob| read.remove(blob)).collect())
    }

    /// Reads small blobs from any node or from the bucket. Blobs that cannot be read are omitted,
    /// and recorded in `gaps`.
    async fn search(&self, blobs: &[Digest], gaps: &mut Gaps) -> anyhow::Result<Vec<Verified>> {
        let mut read = self.blobs.peek_batch(blobs).await;
        let rest = blobs.iter().filter(|blob| !read.contains_key(*blob));
        let archived = self.catalog.read(&Vec::from_iter(rest.copied())).await?;
        let mut found = Vec::with_capacity(blobs.len());
        for blob in blobs {
            let bytes = match read.remove(blob).map_or_else(|| archived.get(*blob), Ok) {
                Err(absent) => self
                    .blobs
                    .peek_whole(*blob)
                    .await
                    .map_err(|error| combine_errors(error, absent)),
                bytes => bytes,
            };
            match bytes {
                Ok(bytes) => found.push((*blob, bytes)),
                Err(error) => gaps.note(error),
            }
        }
        let checked = blocking(move || Verified::check_all(found.into_iter().map(Ok).collect()));
        Ok(checked.await?.into_iter().collect::<Result<_, _>>()?)
    }

    async fn append(&mut self, blobs: Vec<Verified>) -> anyhow::Result<()> {
        for (blob, stored) in blocking(move || pack::encode(blobs)).await?? {
            if self.in_pack.insert(blob) {
                self.pack.add(blob, stored);
                self.flush_if_full().await?;
            }
        }
        Ok(())
    }

    /// Adds a blob that the nodes store as chunks, by writing its list and only the chunks that the
    /// archive is missing. Returns `false` if the blob has to be read whole instead.
    async fn add_chunked(&mut self, blob: Digest) -> anyhow::Result<bool> {
        let lists = self.blobs.stored_as(&[blob]).await;
        let Some(list) = lists.ok().and_then(|mut lists| lists.remove(&blob)) else {
            return Ok(false);
        };
        let pieces = list.chunks().to_vec();
        if pieces.iter().any(|piece| self.is_purged(*piece)) {
            return Ok(false);
        }
        let mut gaps = Gaps::default();
        for batch in batches_by_size(&pieces, BATCH_BYTES) {
            let new = self.missing(batch).await?;
            let read = self.read_small(&new, &mut gaps).await?;
            if !gaps.is_empty() {
                return Ok(false);
            }
            self.append(read).await?;
        }
        self.add_list(&List { blob, pieces }).await?;
        Ok(true)
    }

    /// Splits a large blob into pieces, and adds its list and the pieces that the archive is
    /// missing.
    async fn add_large(&mut self, blob: Digest, gaps: &mut Gaps) -> anyhow::Result<()> {
        let mut source = LargeBlob::new(blob);
        let mut pieces = Vec::new();
        while let Some(window) = source.next(&*self.blobs, &self.catalog).await.transpose() {
            let mut window = match window {
                Ok(window) => window,
                Err(error) => {
                    gaps.note(error);
                    return Ok(());
                }
            };
            let digests: Vec<_> = window.iter().map(Verified::digest).collect();
            if digests.iter().any(|piece| self.is_purged(*piece)) {
                gaps.note(SourceError::Failed(format!(
                    "{blob} contains a purged blob"
                )));
                return Ok(());
            }
            let new = self.missing(&digests).await?;
            window.retain(|piece| new.contains(&piece.digest()));
            self.append(window).await?;
            pieces.extend(digests);
        }
        self.add_list(&List { blob, pieces }).await
    }
}

/// Reader that splits a large blob into pieces, one window at a time, and verifies the blob's hash
/// before returning the last window.
struct LargeBlob {
    blob: Digest,
    stream: Option<SourceStream>,
    /// Hash state of the whole blob, or `None` after the last window.
    stage: Option<Stage>,
    /// Bytes after the last chunk boundary, which begin the next window.
    rest: Bytes,
}

impl LargeBlob {
    fn new(blob: Digest) -> Self {
        Self {
            blob,
            stream: None,
            stage: Some(Stage::new(blob)),
            rest: Bytes::new(),
        }
    }

    async fn next(
        &mut self,
        blobs: &dyn ClusterBlobs,
        catalog: &Catalog,
    ) -> Result<Option<Vec<Verified>>, SourceError> {
        let failed = |error: Error| SourceError::Failed(error.to_string());
        let Some(stage) = self.stage.take() else {
            return Ok(None);
        };
        let blob = self.blob;
        let stream = match &mut self.stream {
            Some(stream) => stream,
            unopened => unopened.insert(match blobs.peek(blob).await {
                Ok(stream) => stream.map_err(failed).boxed(),
                Err(error) => {
                    let on_nodes = move |absent| combine_errors(error.clone(), absent);
                    let stream = catalog.open(blob).await.map_err(&on_nodes)?;
                    stream.map_err(on_nodes).boxed()
                }
            }),
        };
        let mut window = BytesMut::from(&self.rest[..]);
        let known = self.rest.len();
        let mut is_end = false;
        while !is_end && ((window.len() - known) as u64) < BATCH_BYTES {
            match stream.try_next().await? {
                Some(buffer) => window.extend_from_slice(&buffer),
                None => is_end = true,
            }
        }
        let cut = move || {
            let mut rest = window.freeze();
            let new = rest.slice(known..);
            let lengths = chunk_lengths(&rest, is_end);
            let chunks = lengths.into_iter().map(|len| rest.split_to(len)).collect();
            let mut next = None;
            let pieces = stage.update_with_chunks(&new, chunks, |stage| next = Some(stage));
            let stage = match next.transpose()? {
                Some(stage) if is_end => stage.finish().map(|_| None)?,
                stage => stage,
            };
            Ok((pieces, rest, stage))
        };
        let pieces;
        (pieces, self.rest, self.stage) = blocking(cut).await?.map_err(failed)?;
        Ok(Some(pieces))
    }
}
