//! Server side of the protocol between nodes, which serves this node's blobs to its peers.
//!
//! Invariants:
//!
//! - A request that names another cluster or node, or comes from a removed node, is rejected before
//!   anything else is read.
//! - All writes go through the epoch fence (`epoch_fence`), so that a finished handoff cannot miss
//!   one.
//! - Bytes are verified here regardless of their sender, and are only decompressed up to their
//!   declared size.
//! - Messages, batches and uploads in progress are bounded.

use std::{ops::Deref, pin::Pin, sync::Arc};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, future::ready, stream};
use tokio::sync::{mpsc, watch};
use tonic::{Request, Response, Status, Streaming};
use weir_core::{
    ClusterId, Digest, Epoch, Error, NodeId,
    blob::{
        BlobStore, ByteRange, CheckedFrame, Frame, FrameStream, Inventory, Lease, Put, Recency,
        Upload, batch_outcome, plain_frames,
    },
};
use weir_metadata::{
    action_records::{self, ResultEvents},
    membership::{CheckIn, Start},
    placement::view::View,
};
use weir_proto::cluster::{
    CheckInRequest, CheckInResponse, FindMissingRequest, FindMissingResponse, FindResultsRequest,
    FindResultsResponse, GetBatchRequest, GetBatchResponse, GetRequest, GetResponse,
    LackingRequest, LackingResponse, ListRequest, ListResponse, NewestResultRequest,
    NewestResultResponse, OfferRequest, OfferResponse, PutBatchRequest, PutBatchResponse,
    PutRequest, PutResponse, ReportRequest, ResultEventsRequest, ResultEventsResponse,
    ScrubRequest, ScrubResponse, SizeOfRequest, SizeOfResponse, SummariesRequest,
    SummariesResponse, peer_server, put_batch_response,
};

use super::{
    EpochFenced, Foreground, Report,
    batch::{frames_item, messages_of, plain_item, verify, verify_frames},
    codec::{
        self, MAX_MESSAGE_BYTES,
        error::{item_code, status_of},
        frame::{frame_fields, frame_of, frames_of},
    },
    heartbeats, identity, results, write_probe,
};

/// Maximum number of blob bytes in a batch that is read or decompressed. Senders use a quarter of
/// this.
const BATCH_BYTES: u64 = 16 << 20;
/// Maximum number of digests in a batch that is read or decompressed.
const BATCH_DIGESTS: usize = 64 << 10;

/// A function that builds the node's status report.
pub type ReportSource = Arc<dyn Fn() -> Report + Send + Sync>;

/// A function that responds to the check-in of a starting node. It returns `None` while this node
/// is still starting itself.
pub type CheckInSource = Arc<dyn Fn(NodeId, &Start) -> Option<CheckIn> + Send + Sync>;

/// A function that starts a scrub of all local copies.
pub type ScrubTrigger = Arc<dyn Fn() + Send + Sync>;

/// The dependencies from which the peer service is built.
#[derive(Clone)]
pub struct PeerParts {
    pub cluster: ClusterId,
    pub me: NodeId,
    /// This node's local store. It is not the replicated one, because a peer's request is never
    /// forwarded to a third node.
    pub local: Arc<dyn Inventory>,
    pub view: watch::Receiver<Arc<View>>,
    pub report: ReportSource,
    /// Passes the blobs that other nodes offer to this one on to repair.
    pub offered: mpsc::Sender<Digest>,
    pub check_in: CheckInSource,
    pub scrub: ScrubTrigger,
    /// Counts the requests served here for clients of other nodes.
    pub foreground: Foreground,
    pub results: ResultEvents,
}

/// The gRPC service that this node offers to its peers. Clones share all state.
#[derive(Clone)]
pub struct PeerService {
    parts: Arc<PeerParts>,
}

impl Deref for PeerService {
    type Target = PeerParts;

    fn deref(&self) -> &PeerParts {
        &self.parts
    }
}

impl PeerService {
    #[must_use]
    pub fn new(parts: PeerParts) -> Self {
        Self {
            parts: Arc::new(parts),
        }
    }

    /// Wraps the service in a gRPC server with its message size limits, ready to be added to a
    /// router.
    #[must_use]
    pub fn into_server(self) -> peer_server::PeerServer<Self> {
        peer_server::PeerServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Returns the message of a request if it is for this node and its sender was
    /// not removed.
    fn authorize<T>(&self, request: Request<T>) -> Result<T, Status> {
        identity::check(request.metadata(), self.cluster, self.me)?;
        identity::check_sender(request.metadata(), &self.view.borrow().state().removed)?;
        Ok(request.into_inner())
    }

    /// Returns this node's store, fenced for a peer's request under `epoch`.
    pub(super) fn store(&self, epoch: u64) -> EpochFenced<dyn Inventory> {
        EpochFenced::new(self.me, &self.local, &self.view, Epoch(epoch))
    }

    async fn find(&self, request: FindMissingRequest) -> Result<Vec<u32>, Error> {
        let digests = codec::digests(&request.digests)?;
        let lease = Lease {
            seconds: request.lease_seconds,
            pass: request.retention_pass,
            recency: match request.recency {
                1 => Recency::Keep,
                2 => Recency::Demote,
                _ => Recency::Refresh,
            },
        };
        if lease.is_use() {
            self.foreground.bump();
        }
        let store = self.store(request.epoch);
        store.find_missing(&digests, lease).await
    }

    async fn find_size(&self, request: SizeOfRequest) -> Result<Option<u64>, Error> {
        let blob = codec::blob_hash(&request.blob)?;
        self.foreground.bump();
        self.store(request.epoch).size_of(blob).await
    }

    async fn begin(&self, start: Option<PutRequest>) -> Result<(Digest, Put), Error> {
        let start = start.and_then(|message| message.start);
        let start = start
            .ok_or_else(|| Error::Invalid("the first upload message must set start".into()))?;
        let digest = codec::digest(&start.digest)?;
        if write_probe::is_probe(digest) {
            write_probe::check_descriptors()?;
        }
        self.foreground.bump();
        Ok((digest, self.store(start.epoch).put(digest).await?))
    }

    async fn store_batch(&self, request: PutBatchRequest) -> Result<Vec<Result<(), Error>>, Error> {
        let digests = codec::digests(&request.digests)?;
        let blobs = match request.frames.len() {
            0 => request.data.len(),
            blobs => blobs,
        };
        if digests.len() != blobs {
            let digests = digests.len();
            return Err(Error::Invalid(format!(
                "{digests} digests for {blobs} blobs"
            )));
        }
        self.foreground.bump();
        let mut responses: Vec<Result<(), Error>> = Vec::with_capacity(digests.len());
        let mut good = Vec::with_capacity(digests.len());
        let checked = if request.frames.is_empty() {
            verify(digests, request.data).await?
        } else {
            check_batch_size(&digests)?;
            let blobs = request.frames.into_iter().map(frames_of);
            verify_frames(digests, blobs.collect()).await?
        };
        for checked in checked {
            responses.push(checked.map(|blob| good.push(blob)));
        }
        let lease = request.lease_seconds.map_or(Lease::WHOLE, Lease::of);
        let stored = self.store(request.epoch).put_leased(good, lease).await;
        let mut stored = batch_outcome(stored)?.into_iter();
        for response in responses.iter_mut().filter(|response| response.is_ok()) {
            let left_out = || {
                Err(Error::Internal(
                    "a blob of the batch got no response".into(),
                ))
            };
            *response = stored.next().unwrap_or_else(left_out);
        }
        Ok(responses)
    }

    async fn read(&self, request: GetRequest) -> Result<FrameStream, Error> {
        let digest = codec::digest(&request.digest)?;
        if request.verify {
            let steps = self.local.verify(digest).await?;
            return Ok(steps.map_ok(|()| Frame::Plain(Bytes::new())).boxed());
        }
        let range = ByteRange {
            offset: request.offset,
            length: request.length,
        };
        if !request.repair {
            self.foreground.bump();
        }
        let fenced = self.store(request.epoch);
        match (request.repair, request.frames) {
            (true, true) => self.local.read_frames(digest).await,
            (true, false) => self.local.read(digest).await.map(plain_frames),
            (false, true) => fenced.get_frames(digest).await,
            (false, false) => fenced.get(digest, range).await.map(plain_frames),
        }
    }

    async fn read_batch(&self, request: GetBatchRequest) -> Result<Vec<GetBatchResponse>, Error> {
        if !request.verify.is_empty() {
            return self.verify_batch(&codec::digests(&request.verify)?).await;
        }
        let digests = codec::digests(&request.digests)?;
        check_batch_size(&digests)?;
        if !request.repair {
            self.foreground.bump();
        }
        let local = &self.local;
        let fenced = self.store(request.epoch);
        Ok(match (request.repair, request.frames) {
            (true, true) => messages_of(local.read_frames_batch(&digests).await, frames_item),
            (true, false) => messages_of(local.read_batch(&digests).await, plain_item),
            (false, true) => messages_of(fenced.get_frames_batch(&digests).await, frames_item),
            (false, false) => messages_of(fenced.get_batch(&digests).await, plain_item),
        })
    }

    async fn verify_batch(&self, digests: &[Digest]) -> Result<Vec<GetBatchResponse>, Error> {
        if digests.len() > BATCH_DIGESTS {
            let count = digests.len();
            return Err(Error::Invalid(format!(
                "a batch is limited to {BATCH_DIGESTS} blobs, requested {count}"
            )));
        }
        let verified = self.local.verify_batch(digests).await;
        Ok(messages_of(verified, |()| plain_item(Bytes::new())))
    }
}

/// Rejects a batch whose blobs would take too much memory.
fn check_batch_size(digests: &[Digest]) -> Result<(), Error> {
    let sizes = digests.iter().map(|digest| digest.size);
    let bytes = sizes.fold(0, u64::saturating_add);
    if digests.len() > BATCH_DIGESTS || bytes > BATCH_BYTES {
        return Err(Error::Invalid(format!(
            "a batch is limited to {BATCH_DIGESTS} blobs and {BATCH_BYTES} bytes, requested {} \
             blobs and {bytes} bytes",
            digests.len()
        )));
    }
    Ok(())
}

/// Receives the remaining messages of an upload, and commits it.
async fn receive(
    digest: Digest,
    mut upload: Box<dyn Upload>,
    mut messages: Streaming<PutRequest>,
) -> Result<PutResponse, Status> {
    while let Some(message) = messages.message().await? {
        if !message.data.is_empty() {
            let frame = frame_of(message.data, message.uncompressed_bytes);
            let frame = CheckedFrame::receive(frame, digest).await;
            let frame = frame.map_err(|error| status_of(&error))?;
            let written = upload.write_frame(frame).await;
            written.map_err(|error| status_of(&error))?;
        }
        if message.commit {
            let committed = upload.commit().await;
            committed.map_err(|error| status_of(&error))?;
            return Ok(PutResponse {
                present: false,
                stored: true,
            });
        }
    }
    Err(Status::cancelled("the upload ended without commit"))
}

type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    type GetStream = Responses<GetResponse>;
    type GetBatchStream = Responses<GetBatchResponse>;
    type PutStream = Responses<PutResponse>;
    type ListStream = Responses<ListResponse>;

    async fn find_missing(
        &self,
        request: Request<FindMissingRequest>,
    ) -> Result<Response<FindMissingResponse>, Status> {
        let found = self.find(self.authorize(request)?).await;
        let missing = found.map_err(|error| status_of(&error))?;
        Ok(Response::new(FindMissingResponse { missing }))
    }

    async fn lacking(
        &self,
        request: Request<LackingRequest>,
    ) -> Result<Response<LackingResponse>, Status> {
        let response = self.idle_times(self.authorize(request)?).await;
        Ok(Response::new(response.map_err(|error| status_of(&error))?))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<Self::GetStream>, Status> {
        let this = self.clone();
        let request = self.authorize(request)?;
        heartbeats::respond(async move {
            let frames = this.read(request).await?.map_ok(frame_fields);
            let message = |(data, uncompressed_bytes)| GetResponse {
                data,
                uncompressed_bytes,
            };
            Ok(frames.map_ok(message).boxed())
        })
        .await
    }

    async fn get_batch(
        &self,
        request: Request<GetBatchRequest>,
    ) -> Result<Response<Self::GetBatchStream>, Status> {
        let this = self.clone();
        let request = self.authorize(request)?;
        heartbeats::respond(async move {
            let messages = this.read_batch(request).await?;
            Ok(stream::iter(messages).map(Ok).boxed())
        })
        .await
    }

    async fn put(
        &self,
        request: Request<Streaming<PutRequest>>,
    ) -> Result<Response<Self::PutStream>, Status> {
        let mut messages = self.authorize(request)?;
        let start = messages.message().await?;
        let begun = self.begin(start).await;
        let (digest, put) = begun.map_err(|error| status_of(&error))?;
        let first = PutResponse {
            present: matches!(put, Put::Present),
            stored: false,
        };
        let first = stream::once(ready(Ok(first)));
        let Put::Upload(upload) = put else {
            return Ok(Response::new(first.boxed()));
        };
        // The upload is driven by the response stream. If the peer disconnects, that stream is
        // dropped, and the upload with it.
        let last = stream::once(receive(digest, upload, messages));
        Ok(Response::new(first.chain(last).boxed()))
    }

    async fn put_batch(
        &self,
        request: Request<PutBatchRequest>,
    ) -> Result<Response<PutBatchResponse>, Status> {
        let stored = self.store_batch(self.authorize(request)?).await;
        let responses = stored.map_err(|error| status_of(&error))?;
        let items = responses
            .into_iter()
            .map(|response| put_batch_response::Item {
                code: item_code(&response),
                message: response
                    .err()
                    .map_or_else(String::new, |error| error.to_string()),
            })
            .collect();
        Ok(Response::new(PutBatchResponse { items }))
    }

    async fn newest_result(
        &self,
        request: Request<NewestResultRequest>,
    ) -> Result<Response<NewestResultResponse>, Status> {
        let request = self.authorize(request)?;
        self.foreground.bump();
        let response = results::respond(&self.store(request.epoch), request).await;
        Ok(Response::new(response.map_err(|error| status_of(&error))?))
    }

    async fn find_results(
        &self,
        request: Request<FindResultsRequest>,
    ) -> Result<Response<FindResultsResponse>, Status> {
        let request = self.authorize(request)?;
        let found = async {
            let (filter, after) = action_records::codec::decode_request(request)?;
            action_records::find(&*self.local, &filter, after).await
        };
        let page = found.await.map_err(|error| status_of(&error))?;
        Ok(Response::new(action_records::codec::page_message(page)))
    }

    async fn result_events(
        &self,
        request: Request<ResultEventsRequest>,
    ) -> Result<Response<ResultEventsResponse>, Status> {
        let action = action_records::codec::action_key(&self.authorize(request)?.action);
        let events = self.results.of(action.map_err(|error| status_of(&error))?);
        Ok(Response::new(ResultEventsResponse {
            events: action_records::codec::event_messages(events),
        }))
    }

    async fn size_of(
        &self,
        request: Request<SizeOfRequest>,
    ) -> Result<Response<SizeOfResponse>, Status> {
        let size = self.find_size(self.authorize(request)?).await;
        let size = size.map_err(|error| status_of(&error))?;
        Ok(Response::new(SizeOfResponse { size }))
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<Report>, Status> {
        self.authorize(request)?;
        Ok(Response::new((self.report)()))
    }

    async fn summaries(
        &self,
        request: Request<SummariesRequest>,
    ) -> Result<Response<SummariesResponse>, Status> {
        let response = self.summarise(self.authorize(request)?).await;
        Ok(Response::new(response.map_err(|error| status_of(&error))?))
    }

    async fn list(
        &self,
        request: Request<ListRequest>,
    ) -> Result<Response<Self::ListStream>, Status> {
        let listed = self.list_slots(self.authorize(request)?).await;
        let pages = listed.map_err(|error| status_of(&error))?;
        Ok(Response::new(stream::iter(pages).map(Ok).boxed()))
    }

    async fn offer(
        &self,
        request: Request<OfferRequest>,
    ) -> Result<Response<OfferResponse>, Status> {
        let response = self.handle_offer(self.authorize(request)?).await;
        Ok(Response::new(response.map_err(|error| status_of(&error))?))
    }

    async fn check_in(
        &self,
        request: Request<CheckInRequest>,
    ) -> Result<Response<CheckInResponse>, Status> {
        // A removed node may check in, so that it learns of its removal.
        identity::check(request.metadata(), self.cluster, self.me)?;
        let response = self.handle_check_in(request.into_inner());
        let starting = || Status::aborted("this node has just started");
        Ok(Response::new(response.ok_or_else(starting)?))
    }

    async fn scrub(
        &self,
        request: Request<ScrubRequest>,
    ) -> Result<Response<ScrubResponse>, Status> {
        self.authorize(request)?;
        (self.scrub)();
        Ok(Response::new(ScrubResponse {}))
    }
}
