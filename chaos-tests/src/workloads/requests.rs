//! Constructors of the requests that clients send.
//!
//! Each sets only the fields that its request needs, so the request goes to the empty instance and
//! uses SHA-256. Set other fields with struct update syntax.

use std::ops::Range;

use bytes::Bytes;
use weir_proto::{
    asset::{FetchBlobRequest, PushBlobRequest},
    bytestream::{ReadRequest, WriteRequest},
    reapi::{
        ActionResult, BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
        GetActionResultRequest, UpdateActionResultRequest, batch_update_blobs_request,
    },
};

use crate::workloads::load::content::Digest;

pub fn find_missing(blobs: &[Digest]) -> FindMissingBlobsRequest {
    FindMissingBlobsRequest {
        blob_digests: blobs.iter().map(Digest::to_wire).collect(),
        ..Default::default()
    }
}

pub fn batch_update(blobs: &[(Digest, Bytes)]) -> BatchUpdateBlobsRequest {
    let update = |(digest, data): &(Digest, Bytes)| batch_update_blobs_request::Request {
        digest: Some(digest.to_wire()),
        data: data.clone(),
        ..Default::default()
    };
    BatchUpdateBlobsRequest {
        requests: blobs.iter().map(update).collect(),
        ..Default::default()
    }
}

pub fn batch_read(blobs: &[Digest]) -> BatchReadBlobsRequest {
    BatchReadBlobsRequest {
        digests: blobs.iter().map(Digest::to_wire).collect(),
        ..Default::default()
    }
}

/// Returns a ByteStream request for a whole blob.
pub fn read(blob: Digest) -> ReadRequest {
    ReadRequest {
        resource_name: format!("blobs/{blob}"),
        ..Default::default()
    }
}

/// Returns the ByteStream message that carries `part` of `data`. The message finishes the upload if
/// the part reaches the end of the data.
pub fn write(upload_name: &str, data: &Bytes, part: Range<usize>) -> WriteRequest {
    WriteRequest {
        resource_name: upload_name.to_owned(),
        write_offset: part.start as i64,
        finish_write: part.end == data.len(),
        data: data.slice(part),
    }
}

/// Returns a request that points all of these URIs at a blob.
pub fn push(uris: &[impl AsRef<str>], blob: Digest) -> PushBlobRequest {
    PushBlobRequest {
        uris: owned(uris),
        blob_digest: Some(blob.to_wire()),
        ..Default::default()
    }
}

/// Returns a push whose blob depends on other blobs and on directory trees, as an artifact does.
pub fn push_with_references(
    uris: &[impl AsRef<str>],
    blob: Digest,
    blobs: &[Digest],
    trees: &[Digest],
) -> PushBlobRequest {
    PushBlobRequest {
        references_blobs: blobs.iter().map(Digest::to_wire).collect(),
        references_directories: trees.iter().map(Digest::to_wire).collect(),
        ..push(uris, blob)
    }
}

pub fn fetch(uris: &[impl AsRef<str>]) -> FetchBlobRequest {
    FetchBlobRequest {
        uris: owned(uris),
        ..Default::default()
    }
}

pub fn get_result(action: Digest) -> GetActionResultRequest {
    GetActionResultRequest {
        action_digest: Some(action.to_wire()),
        ..Default::default()
    }
}

pub fn update_result(action: Digest, result: ActionResult) -> UpdateActionResultRequest {
    UpdateActionResultRequest {
        action_digest: Some(action.to_wire()),
        action_result: Some(result),
        ..Default::default()
    }
}

fn owned(uris: &[impl AsRef<str>]) -> Vec<String> {
    uris.iter().map(|uri| uri.as_ref().to_owned()).collect()
}
