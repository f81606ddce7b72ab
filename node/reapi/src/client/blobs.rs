//! The calls that read and write blobs: in batches, as streams and as chunks.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use futures::Stream;
use tonic::{Status, Streaming, client::Grpc, codegen::http};
use weir_core::{Digest, DigestFunction};
use weir_proto::{
    bytestream::{ReadRequest, ReadResponse, WriteRequest, byte_stream_client::ByteStreamClient},
    codec::ReservingCodec,
    reapi::{
        self, BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
        GetTreeRequest, SpliceBlobRequest, SplitBlobRequest, batch_update_blobs_request,
        chunking_function::Value as ChunkingFunction, compressor::Value as Compressor,
        content_addressable_storage_client::ContentAddressableStorageClient as CasClient,
    },
    rpc,
};

use super::{Client, is_interrupted};
use crate::digest::to_wire;

/// Maximum number of digests in one call.
pub const MAX_CALL_DIGESTS: usize = 4_096;

/// Number of directories that one call requests of a tree. Larger trees have wide levels, which
/// batch reads transfer as quickly, compressed, and without the directories that are here already.
pub(crate) const TOP_DIRECTORIES: i32 = 512;

/// Maximum size of a message that carries blobs. It exceeds gRPC's usual 4 MiB to allow for the
/// framing of some servers and an error message for each blob of a batch.
const MAX_BLOB_MESSAGE_BYTES: usize = 5 << 20;

/// One blob from a batch read, as the server sent it: possibly compressed, and not verified.
pub struct ReadBlob {
    pub data: Bytes,
    pub compressor: i32,
}

/// A GetTreeResponse whose directories are not decoded, so that they keep their digests.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TreePage {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub directories: Vec<Bytes>,
    #[prost(string, tag = "2")]
    pub next_page_token: String,
}

impl prost::Name for TreePage {
    const NAME: &'static str = "TreePage";
    const PACKAGE: &'static str = module_path!();
}

impl Client {
    /// Returns those of `blobs` that the server is missing. Pass at most [`MAX_CALL_DIGESTS`].
    pub async fn find_missing(&self, blobs: &[Digest]) -> Result<HashSet<Digest>, Status> {
        let response = self.call(|transport| async move {
            let request = FindMissingBlobsRequest {
                instance_name: self.instance.clone(),
                blob_digests: blobs.iter().copied().map(to_wire).collect(),
                digest_function: self.digest_function(),
            };
            CasClient::new(transport).find_missing_blobs(request).await
        });
        let missing = response.await?.into_inner().missing_blob_digests;
        let missing = by_request(blobs, missing.into_iter().map(|wire| (Some(wire), ())))?;
        Ok(missing.into_keys().collect())
    }

    /// Reads distinct blobs in one call. The result has an entry for each requested blob.
    pub async fn read_batch(
        &self,
        blobs: &[Digest],
        compressor: Option<Compressor>,
    ) -> Result<HashMap<Digest, Result<ReadBlob, Status>>, Status> {
        let response = self.call(|transport| async move {
            let request = BatchReadBlobsRequest {
                instance_name: self.instance.clone(),
                digests: blobs.iter().copied().map(to_wire).collect(),
                acceptable_compressors: Vec::from_iter(compressor.map(i32::from)),
                digest_function: self.digest_function(),
            };
            let mut cas =
                CasClient::new(transport).max_decoding_message_size(MAX_BLOB_MESSAGE_BYTES);
            cas.batch_read_blobs(request).await
        });
        let entries = response
            .await?
            .into_inner()
            .responses
            .into_iter()
            .map(|response| {
                let data = response.data;
                let compressor = response.compressor;
                (
                    response.digest,
                    outcome(response.status).map(|()| ReadBlob { data, compressor }),
                )
            });
        for_each(blobs, entries)
    }

    /// Uploads distinct blobs in one call. The result has an entry for each blob.
    pub async fn write_batch(
        &self,
        blobs: &[(Digest, Bytes)],
    ) -> Result<HashMap<Digest, Result<(), Status>>, Status> {
        let plain = |(blob, data): &(Digest, Bytes)| (*blob, data.clone(), Compressor::Identity);
        self.write_encoded(&Vec::from_iter(blobs.iter().map(plain)))
            .await
    }

    /// Like [`Self::write_batch`], but each blob may be compressed.
    pub async fn write_encoded(
        &self,
        blobs: &[(Digest, Bytes, Compressor)],
    ) -> Result<HashMap<Digest, Result<(), Status>>, Status> {
        let digests: Vec<_> = blobs.iter().map(|(blob, ..)| *blob).collect();
        let entry = |(blob, data, compressor): &(Digest, Bytes, Compressor)| {
            batch_update_blobs_request::Request {
                digest: Some(to_wire(*blob)),
                data: data.clone(),
                compressor: (*compressor).into(),
            }
        };
        let attempt = || async {
            let request = BatchUpdateBlobsRequest {
                instance_name: self.instance.clone(),
                requests: blobs.iter().map(entry).collect(),
                digest_function: self.digest_function(),
            };
            let response = CasClient::new(self.transport.clone())
                .batch_update_blobs(request)
                .await?;
            let entries = response.into_inner().responses.into_iter();
            for_each(
                &digests,
                entries.map(|response| (response.digest, outcome(response.status))),
            )
        };
        let is_any_interrupted = |written: &Result<HashMap<_, _>, _>| match written {
            Ok(blobs) => blobs.values().any(is_interrupted),
            Err(_) => is_interrupted(written),
        };
        self.retries.clone().run(attempt, is_any_interrupted).await
    }

    /// Starts streaming a blob from `offset`.
    pub async fn read(&self, blob: Digest, offset: u64) -> Result<Streaming<ReadResponse>, Status> {
        self.read_encoded(blob, offset, Compressor::Identity).await
    }

    /// Like `read`, with the given compression. The offset counts uncompressed bytes.
    pub async fn read_encoded(
        &self,
        blob: Digest,
        offset: u64,
        compressor: Compressor,
    ) -> Result<Streaming<ReadResponse>, Status> {
        let response = self.call(|transport| async move {
            let request = ReadRequest {
                resource_name: self.resource_name(&collection(compressor), blob),
                read_offset: offset.try_into().unwrap_or(i64::MAX),
                read_limit: 0,
            };
            let mut client =
                ByteStreamClient::new(transport).max_decoding_message_size(MAX_BLOB_MESSAGE_BYTES);
            client.read(request).await
        });
        Ok(response.await?.into_inner())
    }

    /// Returns a unique ByteStream resource name for uploading `blob`.
    #[must_use]
    pub fn upload_name(&self, blob: Digest) -> String {
        self.encoded_upload_name(blob, Compressor::Identity)
    }

    /// Like `upload_name`, for an upload with the given compression.
    #[must_use]
    pub fn encoded_upload_name(&self, blob: Digest, compressor: Compressor) -> String {
        let id = rand::random::<u64>();
        let collection = collection(compressor);
        self.resource_name(&format!("uploads/{id:x}/{collection}"), blob)
    }

    /// Returns the digests of a blob's chunks, in the blob's keyspace. Fails unless their sizes add
    /// up to the blob's size.
    pub async fn split(&self, blob: Digest) -> Result<Vec<Digest>, Status> {
        let response = self.call(|transport| async move {
            let request = SplitBlobRequest {
                instance_name: self.instance.clone(),
                blob_digest: Some(to_wire(blob)),
                digest_function: self.digest_function(),
                chunking_function: ChunkingFunction::FastCdc2020.into(),
            };
            CasClient::new(transport).split_blob(request).await
        });
        let chunks = response.await?.into_inner().chunk_digests;
        let chunk = |wire| Some(crate::digest::parse(wire).ok()?.within(blob.space));
        let chunks: Option<Vec<_>> = chunks.iter().map(chunk).collect();
        let size = |chunks: &[Digest]| {
            chunks
                .iter()
                .map(|digest| u128::from(digest.size))
                .sum::<u128>()
        };
        let chunks = chunks.filter(|chunks| size(chunks) == u128::from(blob.size));
        chunks.ok_or_else(|| {
            Status::data_loss("malformed response: the chunks do not add up to the blob")
        })
    }

    /// Stores a blob as the concatenation of chunks that the server has.
    pub async fn splice(&self, blob: Digest, chunks: &[Digest]) -> Result<(), Status> {
        let response = self.call(|transport| async move {
            let request = SpliceBlobRequest {
                instance_name: self.instance.clone(),
                blob_digest: Some(to_wire(blob)),
                chunk_digests: chunks.iter().copied().map(to_wire).collect(),
                digest_function: self.digest_function(),
                // The cuts need not be those that the server would make.
                chunking_function: ChunkingFunction::Unknown.into(),
            };
            CasClient::new(transport).splice_blob(request).await
        });
        response.await.map(drop)
    }

    /// Returns Directory messages of a tree in one round trip: all of them, unless the tree has more
    /// than `TOP_DIRECTORIES`.
    pub async fn top_of_tree(&self, root: Digest) -> Result<Vec<Bytes>, Status> {
        const PATH: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/GetTree";
        self.call(|transport| async move {
            let request = tonic::Request::new(GetTreeRequest {
                instance_name: self.instance.clone(),
                root_digest: Some(to_wire(root)),
                page_size: TOP_DIRECTORIES,
                page_token: String::new(),
                digest_function: self.digest_function(),
            });
            let mut grpc = Grpc::new(transport).max_decoding_message_size(MAX_BLOB_MESSAGE_BYTES);
            grpc.ready().await?;
            let codec = ReservingCodec::<GetTreeRequest, TreePage>::default();
            let path = http::uri::PathAndQuery::from_static(PATH);
            let mut pages = grpc.server_streaming(request, path, codec).await?;
            let first = pages.get_mut().message().await?;
            Ok(first.unwrap_or_default().directories)
        })
        .await
    }

    /// Uploads a blob as a stream. This is not retried, because only the caller can replay the
    /// stream.
    pub async fn write(
        &self,
        messages: impl Stream<Item = WriteRequest> + Send + 'static,
    ) -> Result<(), Status> {
        let mut client = ByteStreamClient::new(self.transport.clone());
        client.write(messages).await.map(drop)
    }

    fn resource_name(&self, kind: &str, blob: Digest) -> String {
        let function = match self.function {
            // The protocol forbids naming SHA-256 in a resource name.
            None | Some(DigestFunction::Sha256) => String::new(),
            Some(function) => format!("{}/", function.name()),
        };
        let instance = &self.instance;
        let hash = blob.hash_hex();
        let size = blob.size;
        let name = format!("{instance}/{kind}/{function}{hash}/{size}");
        name.trim_start_matches('/').into()
    }
}

/// Returns the part of a resource name that precedes the digest.
fn collection(compressor: Compressor) -> String {
    match compressor {
        Compressor::Identity => "blobs".into(),
        other => format!("compressed-blobs/{}", other.as_str_name().to_lowercase()),
    }
}

fn outcome(status: Option<rpc::Status>) -> Result<(), Status> {
    match status.filter(|status| status.code != 0) {
        Some(status) => Err(Status::new(status.code.into(), status.message)),
        None => Ok(()),
    }
}

/// Indexes the entries of a response by requested digest. Fails if an entry is for a blob that was
/// not requested.
fn by_request<T>(
    blobs: &[Digest],
    entries: impl Iterator<Item = (Option<reapi::Digest>, T)>,
) -> Result<HashMap<Digest, T>, Status> {
    let requested: HashMap<_, _> = blobs
        .iter()
        .map(|digest| ((digest.hash, digest.size), *digest))
        .collect();
    let entry = |(wire, value): (Option<reapi::Digest>, T)| {
        let named = crate::digest::parse(&wire?).ok()?;
        Some((*requested.get(&(named.hash, named.size))?, value))
    };
    let entries: Option<_> = entries.map(entry).collect();
    entries.ok_or_else(|| Status::data_loss("malformed response: a blob that was not requested"))
}

/// Like `by_request`, but also fails if a requested blob has no entry.
fn for_each<T>(
    blobs: &[Digest],
    entries: impl Iterator<Item = (Option<reapi::Digest>, T)>,
) -> Result<HashMap<Digest, T>, Status> {
    let entries = by_request(blobs, entries)?;
    if blobs.iter().all(|blob| entries.contains_key(blob)) {
        Ok(entries)
    } else {
        Err(Status::data_loss(
            "malformed response: it has no entry for a requested blob",
        ))
    }
}
