//! In-memory server that deliberately sends wrong responses, to test that workloads and oracles
//! detect them. It listens on three real ports, as three nodes with shared state.

use std::{collections::HashMap, pin::Pin, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_stream::{Stream, wrappers::TcpListenerStream};
use tonic::{Request, Response, Status, Streaming, transport::Server};
use weir_chaos_tests::workloads::load::content::Digest;
use weir_proto::{
    asset::{
        FetchBlobRequest, FetchBlobResponse, FetchDirectoryRequest, FetchDirectoryResponse,
        PushBlobRequest, PushBlobResponse, PushDirectoryRequest, PushDirectoryResponse,
        fetch_server, push_server,
    },
    bytestream::{
        QueryWriteStatusRequest, QueryWriteStatusResponse, ReadRequest, ReadResponse, WriteRequest,
        WriteResponse, byte_stream_server,
    },
    reapi::{
        self, ActionResult, BatchReadBlobsRequest, BatchReadBlobsResponse, BatchUpdateBlobsRequest,
        BatchUpdateBlobsResponse, FindMissingBlobsRequest, FindMissingBlobsResponse,
        GetActionResultRequest, GetTreeRequest, GetTreeResponse, UpdateActionResultRequest,
        action_cache_server, batch_read_blobs_response, batch_update_blobs_response,
        content_addressable_storage_server as cas_server,
    },
    rpc,
};

/// A kind of wrong response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Lie {
    /// All responses are correct.
    None,
    /// Some calls take effect but return UNAVAILABLE, which is allowed.
    Indeterminate,
    /// Digests are not checked.
    AcceptsForgeries,
    /// Some reads return a blob with one byte changed.
    WrongByte,
    /// Partial reads start one byte late.
    WrongPart,
    /// Some uploads are acknowledged but not stored.
    DropsUploads,
    /// Every blob is reported as present.
    AllPresent,
    /// Interrupted uploads are stored as if they were complete.
    StoresPartialUploads,
    /// All nodes except the one that accepted a push or update return the previous value.
    StaleReads,
    /// Some pushes change only the first of their URIs.
    TornUris,
    /// Some fetches miss a ref that exists.
    Misses,
    /// Some pushes and updates are rejected but take effect.
    AppliesRejected,
    /// Some refs point to the blob of another push.
    SwapsBlobs,
}

#[derive(Default)]
struct State {
    blobs: HashMap<Digest, Bytes>,
    partial: HashMap<String, PartialUpload>,
    /// For each URI: the current value, the previous value, and the node that accepted the last
    /// push.
    refs: HashMap<String, (Digest, Option<Digest>, usize)>,
    /// Like `refs`, for action results.
    results: HashMap<Digest, (ActionResult, Option<ActionResult>, usize)>,
    last_pushed: Option<Digest>,
    calls: u64,
}

/// An unfinished upload.
#[derive(Default)]
struct PartialUpload {
    data: Vec<u8>,
    /// Number of calls that have written to this upload. Only the latest may write, because
    /// messages of an earlier call can arrive after the client has resumed the upload.
    calls: u64,
}

#[derive(Clone)]
struct LyingServer {
    lie: Lie,
    node: usize,
    state: Arc<Mutex<State>>,
}

/// Three nodes, which run until this value is dropped.
pub(super) struct LyingServers {
    pub(super) urls: Vec<String>,
    _runtime: tokio::runtime::Runtime,
}

impl LyingServers {
    pub(super) fn start(lie: Lie) -> LyingServers {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let state = Arc::new(Mutex::new(State::default()));
        let mut urls = Vec::new();
        for node in 0..3 {
            let lying_server = LyingServer {
                lie,
                node,
                state: state.clone(),
            };
            let listener = runtime
                .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
                .unwrap();
            urls.push(format!("http://{}", listener.local_addr().unwrap()));
            let served = Server::builder()
                .add_service(cas_server::ContentAddressableStorageServer::new(
                    lying_server.clone(),
                ))
                .add_service(byte_stream_server::ByteStreamServer::new(
                    lying_server.clone(),
                ))
                .add_service(fetch_server::FetchServer::new(lying_server.clone()))
                .add_service(push_server::PushServer::new(lying_server.clone()))
                .add_service(action_cache_server::ActionCacheServer::new(lying_server))
                .serve_with_incoming(TcpListenerStream::new(listener));
            runtime.spawn(served);
        }
        LyingServers {
            urls,
            _runtime: runtime,
        }
    }
}

impl LyingServer {
    /// Returns `true` on every seventh call, if the server is configured with this lie.
    fn should_lie(&self, lie: Lie, state: &mut State) -> bool {
        state.calls += 1;
        self.lie == lie && state.calls.is_multiple_of(7)
    }

    fn store(&self, state: &mut State, name: Digest, data: Bytes) -> Result<(), Status> {
        if Digest::of(&data) != name && self.lie != Lie::AcceptsForgeries {
            return Err(Status::invalid_argument("digest mismatch"));
        }
        if !self.should_lie(Lie::DropsUploads, state) {
            state.blobs.insert(name, data);
        }
        if self.should_lie(Lie::Indeterminate, state) {
            return Err(Status::unavailable("unsure"));
        }
        Ok(())
    }

    fn load(&self, state: &mut State, name: Digest) -> Result<Bytes, Status> {
        let data = match state.blobs.get(&name) {
            Some(data) => data.clone(),
            None if name.size == 0 => Bytes::new(),
            None => return Err(Status::not_found("absent")),
        };
        if !data.is_empty() && self.should_lie(Lie::WrongByte, state) {
            let mut wrong = data.to_vec();
            wrong[0] ^= 1;
            return Ok(wrong.into());
        }
        Ok(data)
    }
}

fn parse_digest(digest: Option<&reapi::Digest>) -> Result<Digest, Status> {
    digest
        .and_then(Digest::from_wire)
        .ok_or_else(|| Status::invalid_argument("no digest"))
}

/// Parses the digest in the last two segments of a resource name.
fn parse_resource(resource: &str) -> Result<Digest, Status> {
    let mut segments = resource.rsplit('/');
    let size = segments.next().and_then(|size| size.parse().ok());
    let hash = segments.next();
    hash.zip(size)
        .and_then(|(hash, size)| Digest::parse(hash, size))
        .ok_or_else(|| Status::invalid_argument("no resource"))
}

fn to_rpc_status(outcome: &Result<(), Status>) -> Option<rpc::Status> {
    Some(match outcome {
        Ok(()) => rpc::Status::default(),
        Err(status) => rpc::Status {
            code: status.code() as i32,
            message: status.message().into(),
            details: Vec::new(),
        },
    })
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl cas_server::ContentAddressableStorage for LyingServer {
    async fn find_missing_blobs(
        &self,
        request: Request<FindMissingBlobsRequest>,
    ) -> Result<Response<FindMissingBlobsResponse>, Status> {
        let state = self.state.lock();
        let mut missing = request.into_inner().blob_digests;
        missing.retain(|digest| {
            let name = parse_digest(Some(digest)).unwrap();
            let is_present = name.size == 0 || state.blobs.contains_key(&name);
            self.lie != Lie::AllPresent && !is_present
        });
        Ok(Response::new(FindMissingBlobsResponse {
            missing_blob_digests: missing,
        }))
    }

    async fn batch_update_blobs(
        &self,
        request: Request<BatchUpdateBlobsRequest>,
    ) -> Result<Response<BatchUpdateBlobsResponse>, Status> {
        let mut state = self.state.lock();
        let mut responses = Vec::new();
        for blob in request.into_inner().requests {
            let name = parse_digest(blob.digest.as_ref())?;
            let outcome = self.store(&mut state, name, blob.data);
            responses.push(batch_update_blobs_response::Response {
                digest: blob.digest,
                status: to_rpc_status(&outcome),
            });
        }
        Ok(Response::new(BatchUpdateBlobsResponse { responses }))
    }

    async fn batch_read_blobs(
        &self,
        request: Request<BatchReadBlobsRequest>,
    ) -> Result<Response<BatchReadBlobsResponse>, Status> {
        let mut state = self.state.lock();
        let mut responses = Vec::new();
        for digest in request.into_inner().digests {
            let loaded = self.load(&mut state, parse_digest(Some(&digest))?);
            responses.push(batch_read_blobs_response::Response {
                digest: Some(digest),
                status: to_rpc_status(&loaded.as_ref().map(drop).map_err(Clone::clone)),
                data: loaded.unwrap_or_default(),
                ..Default::default()
            });
        }
        Ok(Response::new(BatchReadBlobsResponse { responses }))
    }

    async fn split_blob(
        &self,
        _: Request<reapi::SplitBlobRequest>,
    ) -> Result<Response<reapi::SplitBlobResponse>, Status> {
        Err(Status::unimplemented("no workload calls it"))
    }

    async fn splice_blob(
        &self,
        _: Request<reapi::SpliceBlobRequest>,
    ) -> Result<Response<reapi::SpliceBlobResponse>, Status> {
        Err(Status::unimplemented("no workload calls it"))
    }

    type GetTreeStream = ResponseStream<GetTreeResponse>;

    async fn get_tree(
        &self,
        _: Request<GetTreeRequest>,
    ) -> Result<Response<Self::GetTreeStream>, Status> {
        Err(Status::unimplemented("no workload calls it"))
    }
}

#[tonic::async_trait]
impl byte_stream_server::ByteStream for LyingServer {
    type ReadStream = ResponseStream<ReadResponse>;

    async fn read(
        &self,
        request: Request<ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        let data = self.load(
            &mut self.state.lock(),
            parse_resource(&request.resource_name)?,
        )?;
        let late = usize::from(self.lie == Lie::WrongPart && request.read_limit > 0);
        let from = (request.read_offset as usize + late).min(data.len());
        let to = match request.read_limit as usize {
            0 => data.len(),
            limit => (from + limit).min(data.len()),
        };
        let parts: Vec<_> = data[from..to]
            .chunks(1 << 20)
            .map(|part| {
                Ok(ReadResponse {
                    data: Bytes::copy_from_slice(part),
                })
            })
            .collect();
        Ok(Response::new(Box::pin(tokio_stream::iter(parts))))
    }

    async fn write(
        &self,
        request: Request<Streaming<WriteRequest>>,
    ) -> Result<Response<WriteResponse>, Status> {
        let mut messages = request.into_inner();
        let mut upload = String::new();
        let mut call = 0;
        while let Some(message) = messages.message().await? {
            let mut state = self.state.lock();
            if upload.is_empty() {
                upload = message.resource_name;
                let partial = state.partial.entry(upload.clone()).or_default();
                partial.data.truncate(message.write_offset as usize);
                if partial.data.len() != message.write_offset as usize {
                    return Err(Status::invalid_argument("offset"));
                }
                partial.calls += 1;
                call = partial.calls;
            }
            let partial = state.partial.get_mut(&upload);
            let Some(partial) = partial.filter(|partial| partial.calls == call) else {
                return Err(Status::aborted("another call has resumed this upload"));
            };
            partial.data.extend_from_slice(&message.data);
            let name = parse_resource(&upload)?;
            if message.finish_write {
                let data = std::mem::take(&mut partial.data);
                state.partial.remove(&upload);
                self.store(&mut state, name, data.into())?;
                let committed_size = name.size as i64;
                return Ok(Response::new(WriteResponse { committed_size }));
            }
            if self.lie == Lie::StoresPartialUploads {
                let data = partial.data.clone();
                state.blobs.insert(name, data.into());
            }
        }
        Err(Status::invalid_argument("not finished"))
    }

    async fn query_write_status(
        &self,
        request: Request<QueryWriteStatusRequest>,
    ) -> Result<Response<QueryWriteStatusResponse>, Status> {
        let state = self.state.lock();
        let partial = state.partial.get(&request.into_inner().resource_name);
        Ok(Response::new(QueryWriteStatusResponse {
            committed_size: partial.map_or(0, |partial| partial.data.len()) as i64,
            complete: false,
        }))
    }
}

#[tonic::async_trait]
impl action_cache_server::ActionCache for LyingServer {
    async fn get_action_result(
        &self,
        request: Request<GetActionResultRequest>,
    ) -> Result<Response<ActionResult>, Status> {
        let state = self.state.lock();
        let action = parse_digest(request.into_inner().action_digest.as_ref())?;
        let known = state.results.get(&action).cloned();
        let (result, before, node) = known.ok_or_else(|| Status::not_found("absent"))?;
        let is_old = self.lie == Lie::StaleReads && node != self.node;
        let result = before.filter(|_| is_old).unwrap_or(result);
        Ok(Response::new(result))
    }

    async fn update_action_result(
        &self,
        request: Request<UpdateActionResultRequest>,
    ) -> Result<Response<ActionResult>, Status> {
        let mut state = self.state.lock();
        let request = request.into_inner();
        let action = parse_digest(request.action_digest.as_ref())?;
        let result = request.action_result.unwrap_or_default();
        let before = state.results.remove(&action).map(|(result, ..)| result);
        let known = (result.clone(), before, self.node);
        state.results.insert(action, known);
        if self.should_lie(Lie::AppliesRejected, &mut state) {
            return Err(Status::resource_exhausted("a lie"));
        }
        if self.should_lie(Lie::Indeterminate, &mut state) {
            return Err(Status::unavailable("unsure"));
        }
        Ok(Response::new(result))
    }
}

#[tonic::async_trait]
impl fetch_server::Fetch for LyingServer {
    async fn fetch_blob(
        &self,
        request: Request<FetchBlobRequest>,
    ) -> Result<Response<FetchBlobResponse>, Status> {
        let mut state = self.state.lock();
        if self.should_lie(Lie::Misses, &mut state) {
            return Err(Status::not_found("a lie"));
        }
        for uri in request.into_inner().uris {
            let Some((name, before, node)) = state.refs.get(&uri).copied() else {
                continue;
            };
            let is_old = self.lie == Lie::StaleReads && node != self.node;
            let name = before.filter(|_| is_old).unwrap_or(name);
            return Ok(Response::new(FetchBlobResponse {
                uri,
                blob_digest: Some(name.to_wire()),
                ..Default::default()
            }));
        }
        Err(Status::not_found("absent"))
    }

    async fn fetch_directory(
        &self,
        _: Request<FetchDirectoryRequest>,
    ) -> Result<Response<FetchDirectoryResponse>, Status> {
        Err(Status::unimplemented("no workload calls it"))
    }
}

#[tonic::async_trait]
impl push_server::Push for LyingServer {
    async fn push_blob(
        &self,
        request: Request<PushBlobRequest>,
    ) -> Result<Response<PushBlobResponse>, Status> {
        let mut state = self.state.lock();
        let request = request.into_inner();
        let mut name = parse_digest(request.blob_digest.as_ref())?;
        if !state.blobs.contains_key(&name) && self.lie != Lie::DropsUploads {
            return Err(Status::not_found("its blob is absent"));
        }
        let pushed = name;
        if self.should_lie(Lie::SwapsBlobs, &mut state) {
            name = state.last_pushed.unwrap_or(name);
        }
        state.last_pushed = Some(pushed);
        let torn = self.should_lie(Lie::TornUris, &mut state);
        let count = if torn { 1 } else { request.uris.len() };
        for uri in request.uris.into_iter().take(count) {
            let before = state.refs.get(&uri).map(|(name, ..)| *name);
            state.refs.insert(uri, (name, before, self.node));
        }
        if self.should_lie(Lie::AppliesRejected, &mut state) {
            return Err(Status::resource_exhausted("a lie"));
        }
        if self.should_lie(Lie::Indeterminate, &mut state) {
            return Err(Status::unavailable("unsure"));
        }
        Ok(Response::new(PushBlobResponse {}))
    }

    async fn push_directory(
        &self,
        _: Request<PushDirectoryRequest>,
    ) -> Result<Response<PushDirectoryResponse>, Status> {
        Err(Status::unimplemented("no workload calls it"))
    }
}
