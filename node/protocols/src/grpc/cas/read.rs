//! BatchReadBlobs: whole blobs in one response.

use std::sync::Arc;

use bytes::Bytes;
use tonic::{Response, Status};
use weir_auth::access::mark_cut_off;
use weir_cache::{compression::Content, grpc_status::from_error};
use weir_core::{Digest, Error};
use weir_listener::{
    config::ANNOUNCED_BATCH_BYTES, listen::caller::Connection, telemetry::requests::FailedBlobs,
};
use weir_proto::{
    reapi::{BatchReadBlobsRequest, BatchReadBlobsResponse, batch_read_blobs_response, compressor},
    rpc,
};
use weir_reapi::digest;

use super::Cas;
use crate::grpc::{
    admission::with_permit,
    arguments::digest_function,
    status::{of_blob, short_status},
};

/// Maximum size of the response to a batch that exceeds the announced limit. By default, gRPC
/// clients reject messages over 4 MiB.
const MAX_RESPONSE_BYTES: u64 = (4 << 20) - 1_024;

/// Overhead of one blob in the response: hash, size, status and tags. A malformed digest is counted
/// the same, as it is sent back unchanged.
const ENTRY_BYTES: u64 = 100;

/// Size of the response entry for an omitted blob: its digest and a status code.
const OMITTED_ENTRY_BYTES: u64 = 80;

impl Cas {
    pub(super) async fn batch_read(
        self: Arc<Self>,
        connection: Connection,
        batch: BatchReadBlobsRequest,
    ) -> Result<Response<BatchReadBlobsResponse>, Status> {
        let caller = connection.caller(batch.instance_name)?;
        let caller = caller.hashing_by(digest_function(batch.digest_function)?);
        let parse = |digest| digest::parse(digest).map_err(Status::from);
        let mut requested: Vec<_> = batch.digests.iter().map(parse).collect();
        let response_bytes = fit_into_response(&mut requested)?;
        let share = self.limits.responses.share_of(&caller);
        let permit = share.acquire(response_bytes).await?;
        let mut explained = 0;
        let digests: Vec<_> = requested.iter().flatten().copied().collect();
        let zstd = compressor::Value::Zstd as i32;
        let results = if self.compresses && batch.acceptable_compressors.contains(&zstd) {
            self.blobs.read_batch_compressed(&caller, &digests).await?
        } else {
            let plain = self.blobs.read_batch(&caller, &digests).await?.into_iter();
            plain.map(|blob| blob.map(Content::Plain)).collect()
        };
        let failures = results.iter().filter_map(|result| result.as_ref().err());
        let mut failed = None::<FailedBlobs>;
        for failure in failures.filter(|error| !matches!(error, Error::NotFound(_))) {
            failed
                .get_or_insert_default()
                .add(from_error(failure).code());
        }
        let mut results = results.into_iter();
        let responses = batch.digests.into_iter().zip(requested);
        let responses = responses.map(|(wire, requested)| {
            let response = requested.and_then(|_| {
                let lost = || Err(Error::Internal("a store omitted a result".into()));
                results
                    .next()
                    .unwrap_or_else(lost)
                    .map_err(|error| short_status(&error, &mut explained))
            });
            let identity = compressor::Value::Identity as i32;
            let ok = rpc::Status::default();
            let (data, compressor, status) = match response {
                Ok(Content::Plain(bytes)) => (bytes, identity, ok),
                Ok(Content::Zstd(bytes)) => (bytes, zstd, ok),
                Err(rejected) => (Bytes::new(), identity, of_blob(&Err(rejected))),
            };
            batch_read_blobs_response::Response {
                digest: Some(wire),
                data,
                compressor,
                status: Some(status),
            }
        });
        let response = BatchReadBlobsResponse {
            responses: responses.collect(),
        };
        let mut response = with_permit(response, permit);
        if !caller.is_served()? {
            mark_cut_off(response.metadata_mut());
        }
        if let Some(failed) = failed {
            response.extensions_mut().insert(failed);
        }
        Ok(response)
    }
}

/// Replaces the blobs that do not fit into the response with errors, and returns the size of the
/// response. The announced batch limit counts only blob content, so a batch within it gets all its
/// blobs, even if their digests take the response over 4 MiB. In a larger batch, the last blobs are
/// rejected if they do not fit.
fn fit_into_response(requested: &mut [Result<Digest, Status>]) -> Result<u64, Status> {
    let size = |blob: &Result<Digest, Status>| blob.as_ref().map_or(0, |digest| digest.size);
    let sizes = requested.iter().map(size).fold(0, u64::saturating_add);
    if sizes <= ANNOUNCED_BATCH_BYTES {
        return Ok(sizes + ENTRY_BYTES * requested.len() as u64);
    }
    let left_out = OMITTED_ENTRY_BYTES * requested.len() as u64;
    if sizes.max(left_out) > MAX_RESPONSE_BYTES {
        return Err(Status::invalid_argument(format!(
            "{} blobs of {sizes} bytes exceed the response size that clients accept \
             ({MAX_RESPONSE_BYTES} bytes); split the batch, or use ByteStream",
            requested.len()
        )));
    }
    let mut left = MAX_RESPONSE_BYTES - left_out;
    // Only the first omitted blob gets this message, because repeating it would take space from
    // blobs.
    let mut message = "the response is full; request the rest again";
    for blob in requested {
        let more = size(blob) + ENTRY_BYTES - OMITTED_ENTRY_BYTES;
        match left.checked_sub(more) {
            Some(rest) => left = rest,
            None => *blob = Err(Status::resource_exhausted(std::mem::take(&mut message))),
        }
    }
    Ok(MAX_RESPONSE_BYTES - left)
}
