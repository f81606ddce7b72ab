//! Constructors of the requests that tests send.
//!
//! Each sets only the fields that its request needs, so the request goes to the empty instance and
//! uses SHA-256. Set other fields with struct update syntax.

use bytes::Bytes;
use weir_core::Digest;
use weir_proto::{
    asset::{FetchBlobRequest, FetchDirectoryRequest},
    bytestream::ReadRequest,
    reapi::{
        ActionResult, BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
        GetActionResultRequest, GetTreeRequest, UpdateActionResultRequest,
        batch_update_blobs_request,
    },
};

use crate::support::wire;

pub(crate) fn find_missing(blobs: &[Digest]) -> FindMissingBlobsRequest {
    FindMissingBlobsRequest {
        blob_digests: blobs.iter().copied().map(wire).collect(),
        ..Default::default()
    }
}

pub(crate) fn batch_update(
    blobs: impl IntoIterator<Item = (Digest, Bytes)>,
) -> BatchUpdateBlobsRequest {
    let update = |(digest, data)| batch_update_blobs_request::Request {
        digest: Some(wire(digest)),
        data,
        ..Default::default()
    };
    BatchUpdateBlobsRequest {
        requests: blobs.into_iter().map(update).collect(),
        ..Default::default()
    }
}

pub(crate) fn batch_read(blobs: &[Digest]) -> BatchReadBlobsRequest {
    BatchReadBlobsRequest {
        digests: blobs.iter().copied().map(wire).collect(),
        ..Default::default()
    }
}

pub(crate) fn read(resource_name: String) -> ReadRequest {
    ReadRequest {
        resource_name,
        ..Default::default()
    }
}

pub(crate) fn get_tree(root: Digest) -> GetTreeRequest {
    GetTreeRequest {
        root_digest: Some(wire(root)),
        ..Default::default()
    }
}

pub(crate) fn get_result(action: Digest) -> GetActionResultRequest {
    GetActionResultRequest {
        action_digest: Some(wire(action)),
        ..Default::default()
    }
}

pub(crate) fn update_result(action: Digest, result: ActionResult) -> UpdateActionResultRequest {
    UpdateActionResultRequest {
        action_digest: Some(wire(action)),
        action_result: Some(result),
        ..Default::default()
    }
}

pub(crate) fn fetch(uris: Vec<String>) -> FetchBlobRequest {
    FetchBlobRequest {
        uris,
        ..Default::default()
    }
}

pub(crate) fn fetch_directory(uris: Vec<String>) -> FetchDirectoryRequest {
    FetchDirectoryRequest {
        uris,
        ..Default::default()
    }
}
