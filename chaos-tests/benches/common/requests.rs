//! gRPC requests, encoded in advance, each with the response that it must get.

use anyhow::{Result, ensure};
use bytes::{Buf, BufMut, Bytes, buf::Chain};
use prost::Message;
use weir_proto::{
    asset::{FetchBlobRequest, FetchBlobResponse, PushBlobRequest},
    bytestream::{ReadRequest, WriteRequest, WriteResponse},
    reapi::{
        ActionResult, BatchReadBlobsRequest, BatchReadBlobsResponse, BatchUpdateBlobsRequest,
        BatchUpdateBlobsResponse, Digest, FindMissingBlobsRequest, FindMissingBlobsResponse,
        GetActionResultRequest, OutputFile, UpdateActionResultRequest, batch_update_blobs_request,
    },
    rpc::Status,
};

use super::blobs::{Blob, KIB};

/// Blob bytes in one message of an upload.
const MESSAGE_BYTES: usize = 256 * KIB;

/// Protobuf key of `WriteRequest.data`: field 10, length-delimited.
const DATA_KEY: u8 = (10 << 3) | 2;

#[derive(Clone)]
pub(super) struct Request {
    pub(super) path: &'static str,
    /// Each message in two parts, so that blob data is not copied into the encoding.
    messages: Vec<(Bytes, Bytes)>,
    pub(super) expected: Expected,
}

#[derive(Clone, Copy)]
pub(super) enum Expected {
    Committed { bytes: usize },
    Download { bytes: usize },
    Updated { blobs: usize },
    Batch { blobs: usize, bytes: usize },
    Missing { digests: usize },
    Outputs { files: usize },
    Pushed,
    Fetched,
}

impl Request {
    pub(super) fn write(Blob { digest, data }: &Blob) -> Self {
        // Some servers require a well-formed UUID.
        let mut name = format!(
            "uploads/00000000-0000-4000-8000-{:.12}/{}",
            digest.hash,
            resource_name(digest)
        );
        let messages = (0..data.len()).step_by(MESSAGE_BYTES).map(|offset| {
            let end = data.len().min(offset + MESSAGE_BYTES);
            let fields = WriteRequest {
                resource_name: std::mem::take(&mut name),
                write_offset: offset as i64,
                finish_write: end == data.len(),
                data: Bytes::new(),
            };
            let mut head = fields.encode_to_vec();
            head.push(DATA_KEY);
            prost::encode_length_delimiter(end - offset, &mut head).expect("a Vec grows");
            let mut framed = prefix(head.len() + end - offset);
            framed.extend(head);
            (framed.into(), data.slice(offset..end))
        });
        Self {
            path: "/google.bytestream.ByteStream/Write",
            messages: messages.collect(),
            expected: Expected::Committed { bytes: data.len() },
        }
    }

    pub(super) fn read(blob: &Blob) -> Self {
        let request = ReadRequest {
            resource_name: resource_name(&blob.digest),
            ..Default::default()
        };
        let bytes = blob.data.len();
        let path = "/google.bytestream.ByteStream/Read";
        Self::unary(path, &request, Expected::Download { bytes })
    }

    pub(super) fn batch_update(blobs: &[Blob]) -> Self {
        let update = |blob: &Blob| batch_update_blobs_request::Request {
            digest: Some(blob.digest.clone()),
            data: blob.data.clone(),
            ..Default::default()
        };
        let request = BatchUpdateBlobsRequest {
            requests: blobs.iter().map(update).collect(),
            ..Default::default()
        };
        let path = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";
        Self::unary(path, &request, Expected::Updated { blobs: blobs.len() })
    }

    pub(super) fn batch_read(blobs: &[Blob]) -> Self {
        let request = BatchReadBlobsRequest {
            digests: blobs.iter().map(|blob| blob.digest.clone()).collect(),
            ..Default::default()
        };
        let expected = Expected::Batch {
            blobs: blobs.len(),
            bytes: blobs.iter().map(|blob| blob.data.len()).sum(),
        };
        let path = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";
        Self::unary(path, &request, expected)
    }

    pub(super) fn find_missing(blob_digests: Vec<Digest>, missing: usize) -> Self {
        let request = FindMissingBlobsRequest {
            blob_digests,
            ..Default::default()
        };
        let path = "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs";
        Self::unary(path, &request, Expected::Missing { digests: missing })
    }

    pub(super) fn update_result(action: Digest, outputs: &[Blob]) -> Self {
        let file = |(number, blob): (usize, &Blob)| OutputFile {
            path: format!("build/{number}.o"),
            digest: Some(blob.digest.clone()),
            ..Default::default()
        };
        let request = UpdateActionResultRequest {
            action_digest: Some(action),
            action_result: Some(ActionResult {
                output_files: outputs.iter().enumerate().map(file).collect(),
                stdout_raw: Bytes::from_static(b"compiled without warnings\n"),
                ..Default::default()
            }),
            ..Default::default()
        };
        let files = outputs.len();
        let path = "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult";
        Self::unary(path, &request, Expected::Outputs { files })
    }

    pub(super) fn get_result(action: Digest, files: usize) -> Self {
        let request = GetActionResultRequest {
            action_digest: Some(action),
            ..Default::default()
        };
        let path = "/build.bazel.remote.execution.v2.ActionCache/GetActionResult";
        Self::unary(path, &request, Expected::Outputs { files })
    }

    pub(super) fn push(uri: String, blob: &Blob) -> Self {
        let request = PushBlobRequest {
            uris: vec![uri],
            blob_digest: Some(blob.digest.clone()),
            ..Default::default()
        };
        let path = "/build.bazel.remote.asset.v1.Push/PushBlob";
        Self::unary(path, &request, Expected::Pushed)
    }

    pub(super) fn fetch(uri: String) -> Self {
        let request = FetchBlobRequest {
            uris: vec![uri],
            ..Default::default()
        };
        let path = "/build.bazel.remote.asset.v1.Fetch/FetchBlob";
        Self::unary(path, &request, Expected::Fetched)
    }

    fn unary(path: &'static str, request: &impl Message, expected: Expected) -> Self {
        let head = prefix(request.encoded_len());
        Self {
            path,
            messages: vec![(head.into(), request.encode_to_vec().into())],
            expected,
        }
    }

    pub(super) fn messages(&self) -> impl ExactSizeIterator<Item = Chain<Bytes, Bytes>> {
        let parts = self.messages.iter().cloned();
        parts.map(|(head, rest)| head.chain(rest))
    }
}

impl Expected {
    /// Checks the only message of a response.
    pub(super) fn check(self, message: Bytes) -> Result<()> {
        match self {
            Self::Committed { bytes } => {
                let committed = WriteResponse::decode(message)?.committed_size;
                same("committed bytes", usize::try_from(committed)?, bytes)
            }
            Self::Updated { blobs } => {
                let responses = BatchUpdateBlobsResponse::decode(message)?.responses;
                responses.iter().try_for_each(|it| succeeded(&it.status))?;
                same("blobs", responses.len(), blobs)
            }
            Self::Batch { blobs, bytes } => {
                let responses = BatchReadBlobsResponse::decode(message)?.responses;
                responses.iter().try_for_each(|it| succeeded(&it.status))?;
                same("blobs", responses.len(), blobs)?;
                let received = responses.iter().map(|it| it.data.len()).sum();
                same("bytes", received, bytes)
            }
            Self::Missing { digests } => {
                let missing = FindMissingBlobsResponse::decode(message)?.missing_blob_digests;
                same("missing digests", missing.len(), digests)
            }
            Self::Outputs { files } => {
                let outputs = ActionResult::decode(message)?.output_files;
                same("output files", outputs.len(), files)
            }
            Self::Fetched => {
                let response = FetchBlobResponse::decode(message)?;
                succeeded(&response.status)?;
                ensure!(response.blob_digest.is_some(), "the ref has no digest");
                Ok(())
            }
            Self::Pushed => Ok(()),
            Self::Download { .. } => unreachable!("downloads are checked while they stream"),
        }
    }
}

pub(super) fn same(what: &str, actual: usize, expected: usize) -> Result<()> {
    ensure!(actual == expected, "{actual} {what}, expected {expected}");
    Ok(())
}

fn succeeded(status: &Option<Status>) -> Result<()> {
    let failure = status.as_ref().filter(|status| status.code != 0);
    ensure!(failure.is_none(), "{failure:?}");
    Ok(())
}

fn resource_name(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.hash, digest.size_bytes)
}

/// The gRPC prefix of an uncompressed message.
fn prefix(length: usize) -> Vec<u8> {
    let mut prefix = vec![0];
    prefix.put_u32(length as u32);
    prefix
}
