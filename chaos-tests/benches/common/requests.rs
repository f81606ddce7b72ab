//! gRPC requests that are encoded in advance, each with its expected response.

use anyhow::{Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, buf::Chain};
use prost::Message;
use weir_chaos_tests::workloads::{
    load::{connection::upload_name, content::Digest},
    requests,
};
use weir_proto::{
    asset::{FetchBlobResponse, PushBlobRequest},
    bytestream::{WriteRequest, WriteResponse},
    reapi::{
        ActionResult, BatchReadBlobsResponse, BatchUpdateBlobsResponse, FindMissingBlobsResponse,
        OutputFile,
    },
    rpc::Status,
};

use super::{
    KIB,
    blob::{Blob, digests},
};

/// Blob bytes in one message of an upload.
const MESSAGE_BYTES: usize = 256 * KIB;

/// Protobuf key of `WriteRequest.data`: field 10, length-delimited.
const DATA_KEY: u8 = (10 << 3) | 2;

#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) path: &'static str,
    /// Each message in two parts, so that blob data is not copied into the encoding.
    messages: Vec<(Bytes, Bytes)>,
    pub(crate) expected: Expected,
}

#[derive(Clone, Copy)]
pub(crate) enum Expected {
    Committed { bytes: usize },
    Download { bytes: usize },
    Updated { blobs: usize },
    Batch { blobs: usize, bytes: usize },
    Missing { digests: usize },
    Outputs { files: usize },
    Pushed,
    Fetched,
    Missed,
}

impl Request {
    pub(crate) fn write(blob: &Blob) -> Self {
        Self::write_in_parts(blob, MESSAGE_BYTES)
    }

    /// Returns an upload whose messages each carry `message_bytes` of the blob.
    pub(crate) fn write_in_parts(Blob { digest, data }: &Blob, message_bytes: usize) -> Self {
        // The digest makes the upload's UUID unique.
        let mut name = upload_name(*digest, (&digest.hash[..]).get_u64());
        let messages = (0..data.len()).step_by(message_bytes).map(|offset| {
            let end = data.len().min(offset + message_bytes);
            let fields = WriteRequest {
                data: Bytes::new(),
                ..requests::write(&std::mem::take(&mut name), data, offset..end)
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

    pub(crate) fn read(blob: Digest) -> Self {
        let request = requests::read(blob);
        let bytes = blob.size as usize;
        let path = "/google.bytestream.ByteStream/Read";
        Self::unary(path, &request, Expected::Download { bytes })
    }

    pub(crate) fn batch_update(blobs: &[Blob]) -> Self {
        let pairs = blobs.iter().map(|blob| (blob.digest, blob.data.clone()));
        let request = requests::batch_update(&Vec::from_iter(pairs));
        let path = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";
        Self::unary(path, &request, Expected::Updated { blobs: blobs.len() })
    }

    pub(crate) fn batch_read(blobs: &[Blob]) -> Self {
        let request = requests::batch_read(&digests(blobs));
        let expected = Expected::Batch {
            blobs: blobs.len(),
            bytes: blobs.iter().map(|blob| blob.data.len()).sum(),
        };
        let path = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";
        Self::unary(path, &request, expected)
    }

    /// Returns a lookup that must report `missing` of these blobs as missing.
    pub(crate) fn find_missing(blobs: &[Digest], missing: usize) -> Self {
        let request = requests::find_missing(blobs);
        let path = "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs";
        Self::unary(path, &request, Expected::Missing { digests: missing })
    }

    pub(crate) fn update_result(action: Digest, outputs: &[Blob]) -> Self {
        let file = |(number, blob): (usize, &Blob)| OutputFile {
            path: format!("build/{number}.o"),
            digest: Some(blob.digest.to_wire()),
            ..Default::default()
        };
        let result = ActionResult {
            output_files: outputs.iter().enumerate().map(file).collect(),
            stdout_raw: Bytes::from_static(b"compiled without warnings\n"),
            ..Default::default()
        };
        let request = requests::update_result(action, result);
        let files = outputs.len();
        let path = "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult";
        Self::unary(path, &request, Expected::Outputs { files })
    }

    pub(crate) fn get_result(action: Digest, files: usize) -> Self {
        let request = requests::get_result(action);
        let path = "/build.bazel.remote.execution.v2.ActionCache/GetActionResult";
        Self::unary(path, &request, Expected::Outputs { files })
    }

    pub(crate) fn push(uri: String, blob: &Blob) -> Self {
        Self::push_as(&requests::push(&[uri], blob.digest))
    }

    pub(crate) fn push_as(request: &PushBlobRequest) -> Self {
        let path = "/build.bazel.remote.asset.v1.Push/PushBlob";
        Self::unary(path, request, Expected::Pushed)
    }

    pub(crate) fn fetch(uri: String) -> Self {
        let request = requests::fetch(&[uri]);
        let path = "/build.bazel.remote.asset.v1.Fetch/FetchBlob";
        Self::unary(path, &request, Expected::Fetched)
    }

    /// Returns the fetch of a ref that must not exist.
    pub(crate) fn miss(uri: String) -> Self {
        Self {
            expected: Expected::Missed,
            ..Self::fetch(uri)
        }
    }

    fn unary(path: &'static str, request: &impl Message, expected: Expected) -> Self {
        let head = prefix(request.encoded_len());
        Self {
            path,
            messages: vec![(head.into(), request.encode_to_vec().into())],
            expected,
        }
    }

    /// Returns each message as its encoded beginning, followed by any blob data that ends it.
    pub(crate) fn messages(&self) -> impl ExactSizeIterator<Item = Chain<Bytes, Bytes>> {
        let parts = self.messages.iter().cloned();
        parts.map(|(head, rest)| head.chain(rest))
    }
}

impl Expected {
    /// Checks the only message of a response.
    pub(crate) fn check(self, message: Bytes) -> Result<()> {
        match self {
            Self::Committed { bytes } => {
                let committed = WriteResponse::decode(message)?.committed_size;
                same("committed bytes", usize::try_from(committed)?, bytes)
            }
            Self::Updated { blobs } => {
                let responses = BatchUpdateBlobsResponse::decode(message)?.responses;
                responses
                    .iter()
                    .try_for_each(|response| succeeded(&response.status))?;
                same("blobs", responses.len(), blobs)
            }
            Self::Batch { blobs, bytes } => {
                let responses = BatchReadBlobsResponse::decode(message)?.responses;
                responses
                    .iter()
                    .try_for_each(|response| succeeded(&response.status))?;
                same("blobs", responses.len(), blobs)?;
                let received = responses.iter().map(|response| response.data.len()).sum();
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
            Self::Missed => bail!("the ref exists"),
            Self::Pushed => Ok(()),
            Self::Download { .. } => unreachable!("downloads are checked while they stream"),
        }
    }
}

pub(crate) fn same(what: &str, actual: usize, expected: usize) -> Result<()> {
    ensure!(actual == expected, "{actual} {what}, expected {expected}");
    Ok(())
}

fn succeeded(status: &Option<Status>) -> Result<()> {
    let failure = status.as_ref().filter(|status| status.code != 0);
    ensure!(failure.is_none(), "{failure:?}");
    Ok(())
}

/// Returns the gRPC prefix of an uncompressed message.
fn prefix(length: usize) -> Vec<u8> {
    let mut prefix = vec![0];
    prefix.put_u32(length as u32);
    prefix
}
