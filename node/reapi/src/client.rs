//! A Remote Execution API client, used for other caches and by CLI commands for Weir itself.
//!
//! All calls are idempotent, and are retried after transient failures. Responses are limited in
//! size and checked against their requests; a mismatch fails with DATA_LOSS. The caller must verify
//! the hashes of blobs.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use futures::Stream;
use tonic::{
    Code, Response, Status, Streaming,
    body::Body,
    client::Grpc,
    codegen::{StdError, http},
};
use tower::{Service, ServiceExt, util::BoxCloneSyncService};
use weir_core::{Digest, DigestFunction};
use weir_net::retry::Retries;
use weir_proto::{
    asset::{FetchBlobRequest, FetchDirectoryRequest, fetch_client::FetchClient},
    bytestream::{ReadRequest, ReadResponse, WriteRequest, byte_stream_client::ByteStreamClient},
    codec::ReservingCodec,
    reapi::{
        self, ActionResult, BatchReadBlobsRequest, BatchUpdateBlobsRequest,
        FindMissingBlobsRequest, GetActionResultRequest, GetCapabilitiesRequest, GetTreeRequest,
        ServerCapabilities, SpliceBlobRequest, SplitBlobRequest,
        action_cache_client::ActionCacheClient, batch_update_blobs_request,
        capabilities_client::CapabilitiesClient, chunking_function::Value as ChunkingFunction,
        compressor::Value as Compressor,
        content_addressable_storage_client::ContentAddressableStorageClient as CasClient,
    },
    rpc,
};

use crate::digest::to_wire;

/// Maximum number of digests in one call.
pub const MAX_CALL_DIGESTS: usize = 4_096;

/// Number of directories that one call requests of a tree. Larger trees have wide levels, which
/// batch reads transfer as quickly, compressed, and without the directories that are here already.
pub const TOP_DIRECTORIES: i32 = 512;

/// Maximum size of a message that carries blobs. It exceeds gRPC's usual 4 MiB to allow for the
/// framing of some servers and an error message for each blob of a batch.
const MAX_BLOB_MESSAGE_BYTES: usize = 5 << 20;

/// Maximum size of an action result, equal to the largest that a node stores by default.
const MAX_RESULT_BYTES: usize = 16 << 20;

/// Maximum size of the response to a ref lookup, which repeats the URI and the qualifiers.
const MAX_REF_BYTES: usize = 256 << 10;

/// A gRPC connection that adds the caller's credentials to each request.
pub type Transport = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Status>;

/// A client for one instance of a server. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    transport: Transport,
    pub instance: String,
    /// The digest function to request, or `None` for the instance's default.
    pub function: Option<DigestFunction>,
    pub retries: Retries,
}

/// One blob from a batch read, as the server sent it: possibly compressed, and not verified.
pub struct ReadBlob {
    pub data: Bytes,
    pub compressor: i32,
}

/// The fields that the responses of FetchBlob and FetchDirectory have in common.
pub struct Fetched {
    pub status: Option<rpc::Status>,
    pub uri: String,
    pub digest: Option<reapi::Digest>,
    pub function: i32,
}

/// A GetTreeResponse whose directories are not decoded, so that they keep their digests.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TreePage {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub directories: Vec<Bytes>,
    #[prost(string, tag = "2")]
    pub next_page_token: String,
}

/// Returns `true` for status codes that indicate a connection or server failure, after which a
/// retry may succeed.
#[must_use]
pub fn is_interruption(code: Code) -> bool {
    // A reset stream or a broken connection yields `Unknown` or `Internal`.
    use Code::{Aborted, Cancelled, Internal, Unavailable, Unknown};
    matches!(code, Unavailable | Cancelled | Aborted | Unknown | Internal)
}

impl Client {
    pub fn new<S, B>(transport: S, instance: &str) -> Self
    where
        S: Service<http::Request<Body>, Response = http::Response<B>>
            + Clone
            + Send
            + Sync
            + 'static,
        S::Error: Into<StdError>,
        S::Future: Send,
        B: tonic::codegen::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    {
        let transport = transport
            .map_response(|response: http::Response<B>| response.map(Body::new))
            .map_err(|error: S::Error| Status::from_error(error.into()));
        Self {
            transport: Transport::new(transport),
            instance: instance.into(),
            function: None,
            retries: Retries::STANDARD,
        }
    }

    #[must_use]
    pub fn without_retries(self) -> Self {
        Self {
            retries: Retries::NONE,
            ..self
        }
    }

    /// Runs an arbitrary call on the transport, with retries.
    pub async fn call<T, F>(&self, send: impl Fn(Transport) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let attempt = || send(self.transport.clone());
        self.retries.clone().run(attempt, is_interrupted).await
    }

    /// Returns the value of the `digest_function` field for requests.
    #[must_use]
    pub fn digest_function(&self) -> i32 {
        self.function.map_or(0, |function| function as i32)
    }

    pub async fn capabilities(&self) -> Result<Response<ServerCapabilities>, Status> {
        self.call(|transport| async move {
            let instance_name = self.instance.clone();
            CapabilitiesClient::new(transport)
                .get_capabilities(GetCapabilitiesRequest { instance_name })
                .await
        })
        .await
    }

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
            .map(|it| {
                let (data, compressor) = (it.data, it.compressor);
                (
                    it.digest,
                    outcome(it.status).map(|()| ReadBlob { data, compressor }),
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
            for_each(&digests, entries.map(|it| (it.digest, outcome(it.status))))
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
        let (id, collection) = (rand::random::<u64>(), collection(compressor));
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
        let size = |chunks: &[Digest]| chunks.iter().map(|it| u128::from(it.size)).sum::<u128>();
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
    /// than [`TOP_DIRECTORIES`].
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

    /// Looks up a ref, with the instance and the digest function of this client.
    pub async fn fetch(
        &self,
        request: &FetchBlobRequest,
        is_directory: bool,
    ) -> Result<Fetched, Status> {
        self.call(|transport| async move {
            let mut client = FetchClient::new(transport).max_decoding_message_size(MAX_REF_BYTES);
            let request = FetchBlobRequest {
                instance_name: self.instance.clone(),
                digest_function: self.digest_function(),
                ..request.clone()
            };
            if !is_directory {
                let it = client.fetch_blob(request).await?.into_inner();
                return Ok(Fetched {
                    status: it.status,
                    uri: it.uri,
                    digest: it.blob_digest,
                    function: it.digest_function,
                });
            }
            let request = FetchDirectoryRequest {
                instance_name: request.instance_name,
                timeout: request.timeout,
                oldest_content_accepted: request.oldest_content_accepted,
                uris: request.uris,
                qualifiers: request.qualifiers,
                digest_function: request.digest_function,
            };
            let it = client.fetch_directory(request).await?.into_inner();
            Ok(Fetched {
                status: it.status,
                uri: it.uri,
                digest: it.root_directory_digest,
                function: it.digest_function,
            })
        })
        .await
    }

    /// Reads an action result.
    pub async fn action_result(&self, action: Digest) -> Result<ActionResult, Status> {
        let response = self.call(|transport| async move {
            let request = GetActionResultRequest {
                instance_name: self.instance.clone(),
                action_digest: Some(to_wire(action)),
                digest_function: self.digest_function(),
                ..GetActionResultRequest::default()
            };
            ActionCacheClient::new(transport)
                .max_decoding_message_size(MAX_RESULT_BYTES)
                .get_action_result(request)
                .await
        });
        Ok(response.await?.into_inner())
    }

    fn resource_name(&self, kind: &str, blob: Digest) -> String {
        let function = match self.function {
            // The protocol forbids naming SHA-256 in a resource name.
            None | Some(DigestFunction::Sha256) => String::new(),
            Some(function) => format!("{}/", function.name()),
        };
        let (instance, hash, size) = (&self.instance, blob.hash_hex(), blob.size);
        let name = format!("{instance}/{kind}/{function}{hash}/{size}");
        name.trim_start_matches('/').into()
    }
}

/// Returns `true` if `result` is a transient failure, after which a retry may succeed.
pub fn is_interrupted<T>(result: &Result<T, Status>) -> bool {
    result.as_ref().is_err_and(|it| is_interruption(it.code()))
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
    let requested: HashMap<_, _> = blobs.iter().map(|it| ((it.hash, it.size), *it)).collect();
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
    match blobs.iter().all(|blob| entries.contains_key(blob)) {
        true => Ok(entries),
        false => Err(Status::data_loss(
            "malformed response: it has no entry for a requested blob",
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering::Relaxed},
        },
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_interrupted_calls_are_repeated() {
        for (code, retries, expected) in [
            (Code::Unavailable, Retries::STANDARD, 1 + Retries::COUNT),
            (Code::Unavailable, Retries::NONE, 1),
            (Code::PermissionDenied, Retries::STANDARD, 1),
        ] {
            let calls = Arc::new(AtomicUsize::new(0));
            let counted = Arc::clone(&calls);
            let server = tower::service_fn(move |_| {
                counted.fetch_add(1, Relaxed);
                async move { Ok::<_, Infallible>(Status::new(code, "").into_http::<Body>()) }
            });
            let client = Client {
                retries,
                ..Client::new(server, "")
            };
            let written = client.write_batch(&[(Digest::of(b"a"), "a".into())]).await;
            assert_eq!(
                (written.unwrap_err().code(), calls.load(Relaxed)),
                (code, expected)
            );
        }
    }
}
