//! Batch reads and presence checks of an upstream's blobs.

use std::{
    collections::{HashMap, HashSet},
    sync::atomic::Ordering::Relaxed,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Response, Status};
use weir_core::Digest;
use weir_proto::reapi::ServerCapabilities;
use weir_reapi::client::{MAX_CALL_DIGESTS, ReadBlob};
use weir_service::sources::{BlobSource, SourceError, SourceStream};

use super::{
    blob_stream,
    failure::{Failure, Kind},
    instance::RemoteInstance,
    link::Link,
};

/// gRPC's default limit of a message, which servers and proxies may apply to responses too.
const MESSAGE_BYTES: u64 = 4 << 20;

/// Bytes of a batch response for each blob, besides its data.
const BLOB_OVERHEAD_BYTES: u64 = 128;

/// Most concurrent calls for one batch or presence check.
const CONCURRENT_CALLS: usize = 4;

type Blobs = HashMap<Digest, Result<Bytes, SourceError>>;

#[async_trait]
impl BlobSource for RemoteInstance {
    async fn read_batch(&self, blobs: &[Digest]) -> Vec<Result<Bytes, SourceError>> {
        let limit = match self.batch_bytes().await {
            Ok(limit) => limit,
            Err(failure) => return vec![Err(failure.into()); blobs.len()],
        };
        let read: Vec<Blobs> = stream::iter(split(blobs, limit))
            .map(|batch| self.read_part(batch, limit))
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

    async fn find_missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, SourceError> {
        let missing: Vec<HashSet<Digest>> = stream::iter(split(blobs, u64::MAX))
            .map(|part| async move { self.use_storage(self.find_missing_call(&part)).await })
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
}

impl RemoteInstance {
    /// Runs `work` behind the breaker of the storage, and counts its failure.
    pub(super) async fn use_storage<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let result = self.client.storage.guard(None, work).await;
        if matches!(&result, Err(failure) if failure.kind != Kind::NotFound) {
            self.client.counts.failures.inc();
        }
        result
    }

    pub(super) fn report_bad_blob(&self, blob: Digest, fault: &str) -> SourceError {
        let cause = format!("blob {blob}: {fault}");
        self.client.counts.failures.inc();
        self.client.storage.record_bad_blob(blob, &cause);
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

    /// The size limit of a batch, for which the upstream is asked once.
    async fn batch_bytes(&self) -> Result<u64, Failure> {
        if let known @ 1.. = self.client.batch_bytes.load(Relaxed) {
            return Ok(known);
        }
        let announced = self.use_storage(async {
            match self.capabilities(&self.client.storage).await {
                Ok(response) => Ok(response.into_inner().cache_capabilities),
                Err(failure) if failure.is_outage() => Err(failure),
                Err(_) => Ok(None),
            }
        });
        let limit = match announced.await?.map(|it| it.max_batch_total_size_bytes) {
            Some(bytes @ 1..) => MESSAGE_BYTES.min(bytes.unsigned_abs()),
            _ => MESSAGE_BYTES,
        };
        self.client.batch_bytes.store(limit, Relaxed);
        Ok(limit)
    }

    /// Reads one of the parts that [`split`] returns. The result has each of its blobs.
    async fn read_part(&self, blobs: Vec<Digest>, limit: u64) -> Blobs {
        if let [blob] = blobs[..]
            && cost(&blob) > limit
        {
            return [(blob, self.read_whole(blob).await)].into();
        }
        let read = self.use_storage(self.batch_read_call(&blobs)).await;
        read.unwrap_or_else(|failure| {
            if failure.kind == Kind::Unsupported {
                // The upstream may have lowered its limit.
                self.client.batch_bytes.store(0, Relaxed);
            }
            let fail = |blob: &Digest| (*blob, Err(failure.for_blob(*blob)));
            blobs.iter().map(fail).collect()
        })
    }

    async fn read_whole(&self, blob: Digest) -> Result<Bytes, SourceError> {
        let buffers: Vec<Bytes> = self.read(blob).await?.try_collect().await?;
        Ok(buffers.concat().into())
    }

    async fn batch_read_call(&self, blobs: &[Digest]) -> Result<Blobs, Failure> {
        let (client, space) = (&self.client, blobs[0].space);
        let bytes = blobs.iter().map(|blob| blob.size).sum();
        client.rate.admit(bytes).await;
        client.counts.blob_requests.inc();
        let call = client.storage.call(self, space, |client| async move {
            client.read_batch(blobs, None).await
        });
        let read = |(blob, entry)| (blob, self.data_of(blob, entry));
        Ok(call.await?.into_iter().map(read).collect())
    }

    fn data_of(&self, blob: Digest, entry: Result<ReadBlob, Status>) -> Result<Bytes, SourceError> {
        let entry = entry.map_err(|status| Failure::from(status).for_blob(blob))?;
        let size = entry.data.len() as u64;
        self.client.counts.bytes.inc_by(size);
        match size == blob.size && entry.compressor == 0 {
            true => Ok(entry.data),
            false => Err(self.report_bad_blob(blob, "the size does not match the digest")),
        }
    }

    pub(super) async fn find_missing_call(
        &self,
        blobs: &[Digest],
    ) -> Result<HashSet<Digest>, Failure> {
        self.client
            .storage
            .call(self, blobs[0].space, |client| async move {
                client.find_missing(blobs).await
            })
            .await
    }
}

fn cost(blob: &Digest) -> u64 {
    blob.size.saturating_add(BLOB_OVERHEAD_BYTES)
}

/// Splits blobs into the parts for single calls, each non-empty and of one keyspace. A blob above
/// the limit is a part of its own. Duplicates and the empty blob are left out.
fn split(blobs: &[Digest], limit: u64) -> Vec<Vec<Digest>> {
    let (mut parts, mut seen) = (Vec::<Vec<Digest>>::new(), HashSet::new());
    let mut bytes = 0_u64;
    for blob in blobs.iter().filter(|it| it.size > 0 && seen.insert(**it)) {
        bytes = bytes.saturating_add(cost(blob));
        let fits = |part: &[Digest]| {
            bytes <= limit && part.len() < MAX_CALL_DIGESTS && part[0].space == blob.space
        };
        match parts.last_mut() {
            Some(part) if fits(part) => part.push(*blob),
            _ => {
                parts.push(vec![*blob]);
                bytes = cost(blob);
            }
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(sizes: impl IntoIterator<Item = u64>, limit: u64, lengths: &[usize]) {
        let blob = |size| Digest {
            size,
            ..Digest::EMPTY
        };
        let blobs: Vec<_> = sizes.into_iter().map(blob).collect();
        let parts = split(&blobs, limit);
        assert_eq!(parts.iter().map(Vec::len).collect::<Vec<_>>(), lengths);
    }

    #[test]
    fn parts_fit_the_limits_of_size_and_count() {
        check([0], 1_000, &[]);
        check([371, 0, 371, 373, 1], 1_000, &[2, 1]);
        check([1, 5_000, 2, 3], 1_000, &[1, 1, 2]);
        check(
            1..=5_000,
            u64::MAX,
            &[MAX_CALL_DIGESTS, 5_000 - MAX_CALL_DIGESTS],
        );
    }
}
