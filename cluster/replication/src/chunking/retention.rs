//! The chunking layer's implementation of [`ClusterBlobs`], which marks the parts of a blob and
//! detects their loss (guarantee P7).

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    Digest, Error,
    blob::{BlobStream, ClusterBlobs, CopyStatus, Frame, MarkOutcome, Presence, collect},
    types::error::QuorumError,
};

use super::{
    ChunkList, Chunked, ListRecord, chunkable, is_chunkable,
    lists::{Access, groups},
    lookup::distinct,
};

/// The known parts of a blob that has a list record.
struct Parts {
    blob: Digest,
    digests: Vec<Digest>,
    /// The error that prevented reading the chunk list. If it names a missing part, that part is
    /// the only entry in `digests`: a read can miss a copy that is moving, so its absence must be
    /// confirmed.
    error: Option<Error>,
}

impl Chunked {
    async fn load_parts(&self, blobs: &[Digest]) -> Vec<Parts> {
        let parts = |(blob, list): (Digest, Result<Arc<ChunkList>, Error>)| {
            let digests = match &list {
                Ok(list) => list.parts().collect(),
                Err(Error::NotFound(part)) => vec![*part],
                Err(_) => Vec::new(),
            };
            Parts {
                blob,
                digests,
                error: list.err(),
            }
        };
        let lists = self.lists(blobs, Access::Peek).await;
        lists.into_iter().map(parts).collect()
    }

    /// Fails if the unreached nodes may hold every copy of a list record, because that record's
    /// chunks on the other nodes would remain unmarked.
    fn check_no_record_is_hidden(&self, marked: &MarkOutcome) -> Result<(), Error> {
        let unreached = &marked.unreached;
        let state = self.state.borrow();
        if unreached.len() < state.settings.write_quorum as usize {
            return Ok(());
        }
        let causes = unreached
            .iter()
            .map(|(node, error)| (*node, error.to_string()));
        Err(Error::NoQuorum(QuorumError {
            doing: "find the chunks of a retained blob",
            needed: 1,
            got: 0,
            causes: causes.collect(),
        }))
    }

    async fn peek_chunked(&self, blob: Digest) -> Result<BlobStream, Error> {
        let list = self.list(blob, Access::Peek).await?;
        // Callers expect the read of an absent blob to fail when it is opened, not halfway through.
        let presence = self.inner.presence(list.parts().collect()).await;
        if !presence.lost.is_empty() {
            return Err(Error::NotFound(blob));
        }
        Ok(self.read_range(blob, list.chunks(), 0..blob.size, Access::Peek))
    }
}

fn all_digests(parts: &[Parts]) -> Vec<Digest> {
    distinct(parts.iter().flat_map(|parts| &parts.digests).copied())
}

#[async_trait]
impl ClusterBlobs for Chunked {
    async fn mark(&self, blobs: &[Digest], pass: u32) -> Result<MarkOutcome, Error> {
        let candidates = chunkable(blobs);
        let records = candidates.iter().map(|blob| ListRecord::key(*blob));
        let both: Vec<_> = blobs.iter().copied().chain(records).collect();
        let mut marked = self.inner.mark(&both, pass).await?;
        let mut absent: HashSet<_> = marked.absent.iter().copied().collect();
        let (recorded, others): (Vec<_>, Vec<_>) =
            (candidates.into_iter()).partition(|blob| !absent.contains(&ListRecord::key(*blob)));
        if others.iter().any(|blob| absent.contains(blob)) {
            self.check_no_record_is_hidden(&marked)?;
        }
        for group in groups(&recorded) {
            let group = self.load_parts(group).await;
            let outcome = self.inner.mark(&all_digests(&group), pass).await?;
            marked.unreached.extend(outcome.unreached);
            let missing: HashSet<_> = outcome.absent.into_iter().collect();
            for parts in group {
                if !parts.digests.iter().any(|part| missing.contains(part))
                    && absent.remove(&parts.blob)
                    && let Some(error) = parts.error
                {
                    return Err(Error::Internal(format!(
                        "cannot read the chunk list of blob {}: {error}",
                        parts.blob
                    )));
                }
            }
        }
        marked.absent = blobs.to_vec();
        marked.absent.retain(|blob| absent.contains(blob));
        Ok(marked)
    }

    async fn presence(&self, mut blobs: BTreeSet<Digest>) -> Presence {
        let candidates = chunkable(&blobs);
        blobs.extend(candidates.iter().map(|blob| ListRecord::key(*blob)));
        let mut presence = self.inner.presence(blobs).await;
        // Maps each blob that has a record but no whole copy to the record's idle time. Chunks are
        // shared, so their idle times do not reflect the use of this blob.
        let mut recorded = HashMap::new();
        for blob in &candidates {
            let record = ListRecord::key(*blob);
            let has_no_record = presence.lost.remove(&record);
            match presence.idle.remove(&record) {
                Some(idle) if presence.idle.contains_key(blob) => {
                    let min_idle = presence.idle[blob].min(idle);
                    presence.idle.insert(*blob, min_idle);
                }
                Some(idle) => drop(recorded.insert(*blob, idle)),
                None if has_no_record => {}
                None => drop(presence.lost.remove(blob)),
            }
        }
        let mut candidates = candidates;
        candidates.retain(|blob| recorded.contains_key(blob));
        for group in groups(&candidates) {
            let group = self.load_parts(group).await;
            let all = BTreeSet::from_iter(all_digests(&group));
            let found = self.inner.presence(all).await;
            presence.may_hide_blobs |= found.may_hide_blobs;
            for parts in group {
                if !parts.digests.iter().any(|part| found.lost.contains(part)) {
                    presence.lost.remove(&parts.blob);
                    presence.idle.insert(parts.blob, recorded[&parts.blob]);
                }
            }
        }
        presence
    }

    /// For a chunked blob, returns the copies of its list record.
    async fn locate(&self, blob: Digest) -> Vec<CopyStatus> {
        let has_copy = |copies: &[CopyStatus]| {
            (copies.iter()).any(|copy| matches!(copy.idle_seconds, Ok(Some(_))))
        };
        let whole = self.inner.locate(blob).await;
        if has_copy(&whole) || !is_chunkable(blob) {
            return whole;
        }
        let record = self.inner.locate(ListRecord::key(blob)).await;
        if has_copy(&record) { record } else { whole }
    }

    async fn check_copies(&self, stored: &[Digest], read: bool) -> Vec<Vec<CopyStatus>> {
        self.inner.check_copies(stored, read).await
    }

    async fn stored_as(&self, blobs: &[Digest]) -> Result<HashMap<Digest, Arc<ChunkList>>, Error> {
        let mut candidates = chunkable(blobs);
        let records = candidates.iter().map(|blob| ListRecord::key(*blob));
        let found = self.inner.presence(records.collect()).await.idle;
        candidates.retain(|blob| found.contains_key(&ListRecord::key(*blob)));
        let mut lists = HashMap::new();
        for (blob, list) in self.lists(&candidates, Access::Peek).await {
            match list {
                Err(Error::NotFound(_)) => {}
                list => drop(lists.insert(blob, list?)),
            }
        }
        Ok(lists)
    }

    async fn peek(&self, blob: Digest) -> Result<BlobStream, Error> {
        let whole = self.inner.peek(blob);
        if !is_chunkable(blob) {
            return whole.await;
        }
        let chunked = Box::pin(self.peek_chunked(blob));
        self.open(blob, whole, chunked).await
    }

    async fn peek_whole(&self, blob: Digest) -> Result<Bytes, Error> {
        let whole = self.inner.peek_whole(blob);
        if !is_chunkable(blob) {
            return whole.await;
        }
        let chunked = Box::pin(async { collect(self.peek_chunked(blob).await?).await });
        self.open(blob, whole, chunked).await
    }

    async fn peek_batch(&self, blobs: &[Digest]) -> HashMap<Digest, Bytes> {
        let mut read = self.inner.peek_batch(blobs).await;
        for blob in chunkable(blobs) {
            if !read.contains_key(&blob)
                && let Ok(stream) = self.peek_chunked(blob).await
                && let Ok(bytes) = collect(stream).await
            {
                read.insert(blob, bytes);
            }
        }
        read
    }

    async fn peek_frames_batch(&self, blobs: &[Digest]) -> HashMap<Digest, Vec<Frame>> {
        self.inner.peek_frames_batch(blobs).await
    }
}
