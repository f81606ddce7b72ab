//! BatchUpdateBlobs: stores a batch of blobs, with one result for each.

use std::sync::Arc;

use tonic::{Response, Status};
use weir_cache::compression::Content;
use weir_core::Digest;
use weir_listener::{listen::caller::Connection, telemetry::requests::FailedBlobs};
use weir_proto::reapi::{
    BatchUpdateBlobsRequest, BatchUpdateBlobsResponse, batch_update_blobs_request,
    batch_update_blobs_response, compressor,
};
use weir_reapi::digest;

use super::Cas;
use crate::grpc::{
    arguments::digest_function,
    status::{of_blob, short_status},
};

impl Cas {
    pub(super) async fn batch_update(
        self: Arc<Self>,
        connection: Connection,
        batch: BatchUpdateBlobsRequest,
    ) -> Result<Response<BatchUpdateBlobsResponse>, Status> {
        let caller = connection.caller(batch.instance_name)?;
        let caller = caller.hashing_by(digest_function(batch.digest_function)?);
        let mut outcomes = Vec::with_capacity(batch.requests.len());
        let mut indices = Vec::with_capacity(batch.requests.len());
        let mut blobs = Vec::with_capacity(batch.requests.len());
        let mut total: u64 = 0;
        for (index, blob) in batch.requests.iter().enumerate() {
            let mut bytes = blob.data.len() as u64;
            match self.check(blob) {
                Ok((digest, content)) => {
                    bytes = bytes.max(content.size(digest));
                    indices.push(index);
                    blobs.push((digest, content));
                    outcomes.push(Ok(()));
                }
                Err(rejected) => outcomes.push(Err(rejected)),
            }
            total = total.saturating_add(bytes);
        }
        if total > self.max_batch_bytes {
            return Err(Status::invalid_argument(format!(
                "batch has {total} bytes of blobs, the limit is {}; split it, or use ByteStream",
                self.max_batch_bytes
            )));
        }
        let stored = self.blobs.store_batch(&caller, blobs).await?;
        let mut explained = 0;
        for (index, outcome) in indices.into_iter().zip(stored) {
            outcomes[index] = outcome.map_err(|error| short_status(&error, &mut explained));
        }
        let responses = batch.requests.into_iter().zip(&outcomes);
        let responses = responses.map(|(blob, outcome)| batch_update_blobs_response::Response {
            digest: blob.digest,
            status: Some(of_blob(outcome)),
        });
        let mut response = Response::new(BatchUpdateBlobsResponse {
            responses: responses.collect(),
        });
        for failure in outcomes.iter().filter_map(|result| result.as_ref().err()) {
            response
                .extensions_mut()
                .get_or_insert_default::<FailedBlobs>()
                .add(failure.code());
        }
        Ok(response)
    }

    fn check(
        &self,
        blob: &batch_update_blobs_request::Request,
    ) -> Result<(Digest, Content), Status> {
        let digest = digest::required(blob.digest.as_ref(), "digest")?;
        self.blobs.check_size(digest)?;
        let data = blob.data.clone();
        match compressor::Value::try_from(blob.compressor) {
            Ok(compressor::Value::Identity) => Ok((digest, Content::Plain(data))),
            Ok(compressor::Value::Zstd) => Ok((digest, Content::Zstd(data))),
            _ => Err(Status::invalid_argument(format!(
                "compressor {} is not supported; use zstd, or no compression",
                blob.compressor
            ))),
        }
    }
}
