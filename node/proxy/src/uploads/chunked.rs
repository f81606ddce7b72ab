//! Uploads those chunks of a large blob that the server is missing, and has it join them.
//!
//! Each batch of chunks is a call of its own, so an interruption repeats only the batches in
//! transit. The server verifies the whole blob when it joins them.
//!
//! A server cannot tell that chunks belong to a purged blob. So while the first ones are looked up,
//! Weir is asked to splice the blob from itself, which succeeds only if it wants no upload.

use std::{collections::HashMap, ops::RangeInclusive};

use bytes::{Bytes, BytesMut};
use futures::{
    FutureExt, Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use tonic::{Code, Status};
use weir_core::{
    Digest, Keyspace,
    blob::Verified,
    task::{AbortOnDrop, spawn},
};
use weir_net::retry::Retries;
use weir_proto::reapi::compressor::Value as Compressor;
use weir_reapi::{
    client::Client,
    transfer::{Features, batches},
};
use weir_replication::chunking::chunk_lengths;

use crate::{
    STREAM_BYTES,
    compression::{compute, smallest_form},
    instance::Instance,
};

/// The sizes of the blobs that are worth two more round trips, and whose list of chunks fits into a
/// message.
pub(super) const SIZES: RangeInclusive<u64> = 4 << 20..=12 << 30;

/// The bytes that are cut and looked up together.
const WINDOW_BYTES: usize = 2 << 20;

/// Number of windows of one upload that are in transit at once.
const MAX_CONCURRENT_WINDOWS: usize = STREAM_BYTES as usize / WINDOW_BYTES;

pub(super) async fn upload(
    client: &Client,
    instance: &Instance,
    blob: Digest,
    buffers: BoxStream<'static, Result<Bytes, Status>>,
) -> Result<(), Status> {
    // The client would have to send the whole blob again, so these calls try harder than others.
    let mut client = client.clone();
    client.retries = Retries::STANDARD;
    let prober = client.clone().without_retries();
    let is_weir = instance.is_weir;
    let probe = async move { is_weir && prober.splice(blob, &[blob]).await.is_ok() };
    let is_unwanted = probe.boxed().shared();
    let send = |chunks| {
        let task = spawn(upload_missing(
            client.clone(),
            instance.features,
            chunks,
            blob.space,
            is_unwanted.clone(),
        ));
        let mut task = AbortOnDrop(task);
        async move {
            let stopped = |_| Err(Status::unavailable("the proxy is stopping"));
            (&mut task.0).await.unwrap_or_else(stopped)
        }
    };
    let sent = windows(buffers)
        .map_ok(send)
        .try_buffered(MAX_CONCURRENT_WINDOWS);
    let chunks = sent.boxed().try_concat().await?;
    if is_unwanted.await {
        return Ok(());
    }
    client
        .splice(blob, &chunks)
        .await
        .map_err(|status| match status.code() {
            // A chunk was evicted in the meantime. The client's next attempt sends it again.
            Code::NotFound => Status::unavailable(status.message()),
            _ => status,
        })
}

/// Cuts a blob into chunks, and returns them in groups.
fn windows(
    buffers: BoxStream<'static, Result<Bytes, Status>>,
) -> impl Stream<Item = Result<Vec<Bytes>, Status>> + Send {
    stream::try_unfold(Some((buffers, Bytes::new())), |state| async {
        let Some((mut buffers, uncut)) = state else {
            return Ok(None);
        };
        let mut window = BytesMut::with_capacity(uncut.len() + WINDOW_BYTES);
        window.extend_from_slice(&uncut);
        let mut is_end = false;
        while window.len() < WINDOW_BYTES && !is_end {
            match buffers.try_next().await? {
                Some(buffer) => window.extend_from_slice(&buffer),
                None => is_end = true,
            }
        }
        let (chunks, uncut) = compute(move || {
            let mut rest = window.freeze();
            let lengths = chunk_lengths(&rest, is_end).into_iter();
            (
                Vec::from_iter(lengths.map(|length| rest.split_to(length))),
                rest,
            )
        })
        .await?;
        Ok(Some((chunks, (!is_end).then_some((buffers, uncut)))))
    })
}

/// Uploads those of the chunks that the server is missing. Returns the digests of all.
async fn upload_missing(
    client: Client,
    features: Features,
    chunks: Vec<Bytes>,
    space: Keyspace,
    is_unwanted: impl Future<Output = bool>,
) -> Result<Vec<Digest>, Status> {
    let chunks = compute(move || Verified::of_all(chunks, space)).await?;
    let digests = Vec::from_iter(chunks.iter().map(Verified::digest));
    let (missing, is_unwanted) = tokio::join!(client.find_missing(&digests), is_unwanted);
    if is_unwanted {
        return Ok(digests);
    }
    let missing = Vec::from_iter(missing?);
    let chunks = HashMap::<_, _>::from_iter(
        chunks
            .into_iter()
            .map(|verified| (verified.digest(), verified.into_bytes())),
    );
    for batch in batches(&missing, features.batch_bytes) {
        let plain = Vec::from_iter(
            batch
                .into_iter()
                .map(|digest| (digest, chunks[&digest].clone())),
        );
        let encode = move |(digest, plain)| {
            let (data, compressor) = if features.has_zstd_batch_updates {
                smallest_form(plain)
            } else {
                (plain, Compressor::Identity)
            };
            (digest, data, compressor)
        };
        let encoded = compute(move || Vec::from_iter(plain.into_iter().map(encode))).await?;
        let outcomes = client.write_encoded(&encoded).await?;
        outcomes.into_values().collect::<Result<(), _>>()?;
    }
    Ok(digests)
}
