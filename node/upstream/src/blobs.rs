//! Batch reads and presence checks of an upstream's blobs.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};
use weir_cache::sources::{BlobSource, SourceError, SourceStream};
use weir_core::{Digest, blob::Frame, task::spawn_blocking};
use weir_proto::reapi::{ServerCapabilities, compressor::Value as Compressor};
use weir_reapi::{
    client::ReadBlob,
    transfer::{Features, batch_cost, batches},
};

use super::{
    blob_stream,
    failure::{Failure, Kind, rejects_instance},
    instance::{Background, RemoteInstance},
    link::{Link, RetryPolicy},
};

/// Maximum number of concurrent calls for one batch read or presence check.
const CONCURRENT_CALLS: usize = 4;

type Blobs = HashMap<Digest, Result<Bytes, SourceError>>;

#[async_trait]
impl BlobSource for RemoteInstance {
    async fn read_batch(&self, blobs: &[Digest]) -> Vec<Result<Bytes, SourceError>> {
        let features = match self.features().await {
            Ok(features) => features,
            Err(failure) => return vec![Err(failure.into()); blobs.len()],
        };
        let read: Vec<Blobs> = stream::iter(batches(blobs, features.batch_bytes))
            .map(|batch| self.read_part(batch, features))
            .buffer_unordered(CONCURRENT_CALLS)
            .collect()
            .await;
        let read: Blobs = read.into_iter().flatten().collect();
        let result = |blob: &Digest| match blob.size {
            0 => Ok(Bytes::new()),
            _ => read[blob].clone(),
        };
        blobs.iter().map(result).collect()
    }

    async fn read(&self, blob: Digest) -> Result<SourceStream, SourceError> {
        blob_stream::open(self.clone(), blob).await
    }

    async fn chunks(&self, blob: Digest) -> Option<Vec<Digest>> {
        if !self.features().await.ok()?.has_split {
            return None;
        }
        // A failure here does not count towards the circuit breaker, because the blob may still be
        // readable as a whole.
        let storage = &self.client.storage;
        let split = storage.call(self, blob.space, |client| async move {
            client.split(blob).await
        });
        storage.rejection().is_none().then_some(split)?.await.ok()
    }

    async fn top_of_tree(&self, root: Digest) -> Vec<Bytes> {
        // As for chunks, a failure does not count towards the circuit breaker.
        let storage = &self.client.storage;
        let counts = &self.client.counts;
        if storage.rejection().is_some() {
            return Vec::new();
        }
        let tree = storage.call(self, root.space, |client| async move {
            client.top_of_tree(root).await
        });
        let directories = tree.await.unwrap_or_default();
        let bytes = directories
            .iter()
            .map(|directory| directory.len() as u64)
            .sum();
        counts.blob_requests.inc();
        counts.bytes.inc_by(bytes);
        self.admit(bytes).await;
        directories
    }

    async fn find_missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, SourceError> {
        let missing: Vec<HashSet<Digest>> = stream::iter(batches(blobs, u64::MAX))
            .map(|part| async move { self.use_storage(|| self.find_missing_call(&part)).await })
            .buffer_unordered(CONCURRENT_CALLS)
            .try_collect()
            .await?;
        let mut missing: HashSet<_> = missing.into_iter().flatten().collect();
        let blobs = blobs.iter().copied();
        Ok(blobs.filter(|blob| missing.remove(blob)).collect())
    }

    fn report_mismatch(&self, blob: Digest) {
        self.report_bad_blob(blob, "the bytes do not match the digest");
    }

    async fn in_background(&self, promoted: &CancellationToken) -> Option<Arc<dyn BlobSource>> {
        let permit = Arc::clone(&self.client.background_transfers).acquire_owned();
        let background = Background {
            promoted: promoted.clone(),
            _permit: permit.await.ok()?,
        };
        Some(Arc::new(Self {
            background: Some(Arc::new(background)),
            ..self.clone()
        }))
    }
}

impl RemoteInstance {
    /// Makes a request through the storage server's circuit breaker, and counts it if it fails.
    pub(super) async fn use_storage<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let result = self.client.storage.guard(RetryPolicy::Blob, attempt).await;
        if matches!(&result, Err(failure) if failure.kind != Kind::NotFound) {
            self.client.counts.failures.inc();
        }
        result
    }

    pub(super) fn report_bad_blob(&self, blob: Digest, fault: &str) -> SourceError {
        let cause = format!("blob {blob}: {fault}");
        self.client.counts.failures.inc();
        tracing::warn!(
            upstream = self.client.name,
            cause,
            "cannot read a blob from an upstream"
        );
        SourceError::Failed(cause)
    }

    pub(super) async fn capabilities(
        &self,
        link: &Link,
    ) -> Result<Response<ServerCapabilities>, Failure> {
        link.call(self, self.space, |client| async move {
            client.capabilities().await
        })
        .await
    }

    /// Reads one of the parts that [`batches`] returns. The result has an entry for each of its
    /// blobs.
    async fn read_part(&self, blobs: Vec<Digest>, features: Features) -> Blobs {
        if let [blob] = blobs[..]
            && batch_cost(&blob) > features.batch_bytes
        {
            return [(blob, self.read_whole(blob).await)].into();
        }
        match self.read_in_one_call(&blobs, features.has_zstd).await {
            Ok(read) => read,
            Err(failure)
                if matches!(
                    failure.kind,
                    Kind::Unsupported | Kind::Invalid | Kind::Rejected
                ) =>
            {
                Box::pin(self.read_in_halves(&blobs, features)).await
            }
            Err(failure) => {
                let fail = |blob: &Digest| (*blob, Err(failure.for_blob(*blob)));
                blobs.iter().map(fail).collect()
            }
        }
    }

    /// Retries a rejected batch in halves, and lowers the batch size limit if that works. Servers
    /// and proxies have limits that they do not announce, and each reports them with a different
    /// code.
    async fn read_in_halves(&self, blobs: &[Digest], mut features: Features) -> Blobs {
        features.batch_bytes = blobs.iter().map(batch_cost).sum::<u64>() / 2;
        let mut read = Blobs::new();
        let mut failure = None::<SourceError>;
        for part in batches(blobs, features.batch_bytes) {
            if let Some(failure) = &failure {
                read.extend(part.into_iter().map(|blob| (blob, Err(failure.clone()))));
                continue;
            }
            let part = self.read_part(part, features).await;
            if part
                .values()
                .all(|result| matches!(result, Err(SourceError::Failed(_))))
            {
                // The size was not the cause.
                failure = part.values().find_map(|result| result.clone().err());
            }
            read.extend(part);
        }
        if read.values().any(Result::is_ok) {
            self.limit_batches(features.batch_bytes);
        }
        read
    }

    async fn read_whole(&self, blob: Digest) -> Result<Bytes, SourceError> {
        let buffers: Vec<Bytes> = self.read(blob).await?.try_collect().await?;
        Ok(buffers.concat().into())
    }

    async fn read_in_one_call(&self, blobs: &[Digest], has_zstd: bool) -> Result<Blobs, Failure> {
        let client = &self.client;
        let space = blobs[0].space;
        let compressor = has_zstd.then_some(Compressor::Zstd);
        if let Some(cause) = client.storage.rejection() {
            client.counts.failures.inc();
            return Err(Failure::new(Kind::Unsent, cause));
        }
        // Charge the rate limit for the uncompressed size, and refund later what compression saved.
        let size = blobs.iter().map(|blob| blob.size).sum();
        self.admit(size).await;
        let entries = self.use_storage(|| async {
            client.counts.blob_requests.inc();
            let call = client.storage.call(self, space, |client| async move {
                let entries = client.read_batch(blobs, compressor).await?;
                // Buildbarn rejects an instance name once for each blob.
                let mut errors = entries.values().filter_map(|entry| entry.as_ref().err());
                let rejection = errors.find(|status| rejects_instance(status)).cloned();
                rejection.map_or(Ok(entries), Err)
            });
            let entries = call.await?;
            // A frontend reports an outage of its backend as an error for each blob.
            let errors = entries.values().filter_map(|entry| entry.as_ref().err());
            let outage = errors.cloned().map(Failure::from).find(Failure::is_outage);
            outage
                .filter(|_| entries.values().all(Result::is_err))
                .map_or(Ok(entries), Err)
        });
        let entries = entries.await.inspect_err(|_| client.rate.refund(size))?;
        let received = entries.values().flatten();
        let bytes = received.clone().map(|blob| blob.data.len() as u64).sum();
        let is_compressed = { received }.any(|blob| blob.compressor != 0);
        client.counts.bytes.inc_by(bytes);
        client.rate.refund(size.saturating_sub(bytes));
        let this = self.clone();
        let decode = move || {
            let read = |(blob, entry)| (blob, this.data_of(blob, entry));
            entries.into_iter().map(read).collect()
        };
        if is_compressed {
            spawn_blocking(decode)
                .await
                .map_err(|error| Failure::new(Kind::Unsent, error))
        } else {
            Ok(decode())
        }
    }

    fn data_of(&self, blob: Digest, entry: Result<ReadBlob, Status>) -> Result<Bytes, SourceError> {
        let entry = entry.map_err(|status| Failure::from(status).for_blob(blob))?;
        let frames = entry.into_frames(blob);
        let data = frames.and_then(|frames| Frame::join(blob, frames).ok());
        data.ok_or_else(|| self.report_bad_blob(blob, "the size does not match the digest"))
    }

    async fn find_missing_call(&self, blobs: &[Digest]) -> Result<HashSet<Digest>, Failure> {
        self.client
            .storage
            .call(self, blobs[0].space, |client| async move {
                client.find_missing(blobs).await
            })
            .await
    }
}
