//! A peer's blob store, accessed over gRPC.

use std::future::ready;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};
use weir_core::{
    BlobHash, Digest, Epoch, Error, NodeId,
    blob::{
        BlobStore, BlobStream, ByteRange, CheckedFrame, Frame, FrameStream, Lease, Put,
        STREAM_BUFFER_BYTES, Upload, Verified,
    },
    types::digest::pack,
};
use weir_proto::cluster::{
    FindMissingRequest, GetBatchRequest, GetRequest, PutBatchRequest, PutRequest, PutResponse,
    SizeOfRequest, peer_client::PeerClient, put_request,
};

use super::{
    call::{GrpcPeers, Traffic, cut_short, miscounted, next_of},
    codec::{
        error::item_error,
        frame::{frame_fields, frames_message},
    },
    deadline::{STEP_DEADLINE, with_deadline},
    dial::Channel,
};

/// Maximum number of upload messages that are queued for the socket.
const MESSAGES_AHEAD: usize = 4;

/// A peer's store, for requests under one epoch. Each operation is one call, and small concurrent
/// operations share a call ([`super::coalesce`]).
#[derive(Clone)]
pub(super) struct RemoteStore {
    pub(super) peers: GrpcPeers,
    pub(super) node: NodeId,
    pub(super) epoch: Epoch,
}

#[async_trait]
impl BlobStore for RemoteStore {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        let this = self.clone();
        let key = (self.node, self.epoch, lease);
        let send = move |digests| this.look_up(digests, lease);
        let bytes = size_of_val(digests) as u64;
        let call = self.peers.lookups.call(key, digests.to_vec(), bytes, send);
        let responses = (0..).zip(call.await?);
        let missing = responses.filter_map(|(index, is_missing)| is_missing.then_some(index));
        Ok(missing.collect())
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        let message = SizeOfRequest {
            blob: blob.pack().to_vec().into(),
            epoch: self.epoch.0,
        };
        let call = self
            .peers
            .lookup_call(self.node, message, |mut client, request| async move {
                client.size_of(request).await
            });
        Ok(call.await?.size)
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let message = GetRequest {
            digest: pack(&[digest]).into(),
            offset: range.offset,
            length: range.length,
            repair: false,
            verify: false,
            frames: false,
            epoch: self.epoch.0,
        };
        let traffic = Traffic::of_blobs(digest.size.saturating_sub(range.offset).min(range.length));
        let opened = self
            .peers
            .stream(self.node, STEP_DEADLINE, traffic, message);
        let frames = opened.await?;
        // The request did not enable `frames`, so every frame is uncompressed.
        Ok(frames.map_ok(|frame| frame_fields(frame).0).boxed())
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let peers = &self.peers;
        let plain = self.batch_request();
        let read = peers.batch(self.node, STEP_DEADLINE, digests, plain, |item| item.data);
        let failed = |error| vec![Err(error); digests.len()];
        read.await.unwrap_or_else(failed)
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        let message = GetRequest {
            digest: pack(&[digest]).into(),
            offset: 0,
            length: digest.size,
            repair: false,
            verify: false,
            frames: true,
            epoch: self.epoch.0,
        };
        let traffic = Traffic::of_blobs(digest.size);
        let opened = self
            .peers
            .stream(self.node, STEP_DEADLINE, traffic, message);
        opened.await
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        let read = self
            .peers
            .frames_batch(self.node, STEP_DEADLINE, digests, self.batch_request());
        let failed = |error| vec![Err(error); digests.len()];
        read.await.unwrap_or_else(failed)
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        let node = self.node;
        let start = PutRequest {
            start: Some(put_request::Start {
                digest: pack(&[digest]).into(),
                epoch: self.epoch.0,
            }),
            ..PutRequest::default()
        };
        let begin = |mut client: PeerClient<Channel>, request: Request<PutRequest>| async move {
            let (messages, queue) = mpsc::channel(MESSAGES_AHEAD);
            let queue = ReceiverStream::new(queue);
            let ahead = request.map(|start| stream::once(ready(start)).chain(queue));
            let response = client.put(ahead).await?;
            Ok(response.map(|responses| (messages, responses)))
        };
        let begun = async {
            let traffic = Traffic::of_blobs(digest.size);
            let begun = self.peers.call(node, traffic, start, begin);
            let (messages, mut responses) = begun.await?;
            let first = next_of(node, &mut responses).await?;
            let first = first.ok_or_else(|| cut_short(node))?;
            Ok((first, messages, responses))
        };
        Ok(match with_deadline(STEP_DEADLINE, node, begun).await? {
            (PutResponse { present: true, .. }, ..) => Put::Present,
            (_, messages, responses) => Put::Upload(Box::new(RemoteUpload {
                node,
                messages,
                responses,
            })),
        })
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.put_leased(blobs, Lease::WHOLE).await
    }

    async fn put_leased(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        let blobs = blobs.into_iter().map(|blob| {
            let frames = blob.frames().to_vec();
            (blob, frames)
        });
        self.put_coalesced(blobs.collect(), lease).await
    }
}

impl RemoteStore {
    fn batch_request(&self) -> GetBatchRequest {
        GetBatchRequest {
            epoch: self.epoch.0,
            ..GetBatchRequest::default()
        }
    }

    /// Stores blobs, sharing the call with concurrent small writes. A blob that has compressed
    /// frames is sent as frames.
    pub(super) async fn put_coalesced(
        &self,
        blobs: Vec<(Verified, Vec<Frame>)>,
        lease: Lease,
    ) -> Vec<Result<(), Error>> {
        let Some((first, _)) = blobs.first() else {
            return Vec::new();
        };
        let this = self.clone();
        let key = (self.node, self.epoch, first.digest().space, lease);
        let sizes = blobs
            .iter()
            .map(|(blob, _)| blob.digest().size + size_of::<Digest>() as u64);
        let count = blobs.len();
        let bytes = sizes.sum();
        let written = self
            .peers
            .writes
            .call(key, blobs, bytes, move |blobs| this.write(blobs, lease));
        written
            .await
            .unwrap_or_else(|error| vec![Err(error); count])
    }

    /// Makes one `FindMissing` call, and returns `true` for each blob that is missing.
    async fn look_up(self, digests: Vec<Digest>, lease: Lease) -> Result<Vec<bool>, Error> {
        let message = FindMissingRequest {
            digests: pack(&digests).into(),
            epoch: self.epoch.0,
            lease_seconds: lease.seconds,
            retention_pass: lease.pass,
            recency: lease.recency as u32,
        };
        let traffic = match Traffic::of_blobs(message.digests.len() as u64) {
            Traffic::Small => Traffic::Lookups,
            bulk => bulk,
        };
        let call = self.peers.call(
            self.node,
            traffic,
            message,
            |mut client, request| async move { client.find_missing(request).await },
        );

        let mut responses = vec![false; digests.len()];
        for index in with_deadline(STEP_DEADLINE, self.node, call).await?.missing {
            let beyond = || miscounted(self.node, index as usize + 1, digests.len());
            *responses.get_mut(index as usize).ok_or_else(beyond)? = true;
        }
        Ok(responses)
    }

    /// Makes one `PutBatch` call, and returns a result for each blob.
    async fn write(
        self,
        blobs: Vec<(Verified, Vec<Frame>)>,
        lease: Lease,
    ) -> Result<Vec<Result<(), Error>>, Error> {
        let digests: Vec<_> = blobs.iter().map(|(blob, _)| blob.digest()).collect();
        let mut message = PutBatchRequest {
            epoch: self.epoch.0,
            digests: pack(&digests).into(),
            lease_seconds: (lease != Lease::WHOLE).then_some(lease.seconds),
            ..PutBatchRequest::default()
        };
        let mut frames = blobs.iter().flat_map(|(_, frames)| frames);
        if frames.any(Frame::is_compressed) {
            let encode = |(blob, frames): (Verified, Vec<_>)| {
                if frames.is_empty() {
                    frames_message(vec![Frame::Plain(blob.into_bytes())])
                } else {
                    frames_message(frames)
                }
            };
            message.frames = blobs.into_iter().map(encode).collect();
        } else {
            let data = blobs.into_iter().map(|(blob, _)| blob.into_bytes());
            message.data = data.collect();
        }
        let call = self.peers.call(
            self.node,
            Traffic::of_blobs(digests.iter().map(|digest| digest.size).sum()),
            message,
            |mut client, request| async move { client.put_batch(request).await },
        );
        let items = with_deadline(STEP_DEADLINE, self.node, call).await?.items;
        if items.len() != digests.len() {
            return Err(miscounted(self.node, items.len(), digests.len()));
        }
        let responses = items.into_iter().zip(digests);
        let responses = responses.map(|(item, digest)| match item.code {
            0 => Ok(()),
            code => Err(item_error(self.node, digest, code, item.message)),
        });
        Ok(responses.collect())
    }
}

/// A streamed upload to a peer. Dropping it ends the stream without a commit, and the peer discards
/// the data.
struct RemoteUpload {
    node: NodeId,
    messages: mpsc::Sender<PutRequest>,
    responses: Streaming<PutResponse>,
}

impl RemoteUpload {
    /// Queues a message for the socket. Fails if the peer has ended the upload.
    async fn send(&mut self, message: PutRequest) -> Result<(), Error> {
        tokio::select! {
            biased;
            response = next_of(self.node, &mut self.responses) => return match response? {
                Some(_) => Err(Error::Internal(format!(
                    "node {} responded before the end of an upload", self.node
                ))),
                None => Err(cut_short(self.node)),
            },
            sent = self.messages.send(message) => if sent.is_ok() {
                return Ok(());
            }
        }
        // The stream is closed, and the peer's response contains the reason.
        next_of(self.node, &mut self.responses).await?;
        Err(cut_short(self.node))
    }
}

#[async_trait]
impl Upload for RemoteUpload {
    async fn write(&mut self, mut buffer: Bytes) -> Result<(), Error> {
        while !buffer.is_empty() {
            let data = buffer.split_to(buffer.len().min(STREAM_BUFFER_BYTES));
            let message = PutRequest {
                data,
                ..PutRequest::default()
            };
            with_deadline(STEP_DEADLINE, self.node, self.send(message)).await?;
        }
        Ok(())
    }

    async fn write_frame(&mut self, frame: CheckedFrame) -> Result<(), Error> {
        let plain = frame.plain().clone();
        if frame.is_compressed() {
            self.write_compressed(plain, &[frame.into_frame()]).await
        } else {
            self.write(plain).await
        }
    }

    async fn write_compressed(&mut self, _: Bytes, frames: &[Frame]) -> Result<(), Error> {
        for frame in frames {
            let (data, uncompressed_bytes) = frame_fields(frame.clone());
            let message = PutRequest {
                data,
                uncompressed_bytes,
                ..PutRequest::default()
            };
            with_deadline(STEP_DEADLINE, self.node, self.send(message)).await?;
        }
        Ok(())
    }

    async fn commit(mut self: Box<Self>) -> Result<(), Error> {
        let node = self.node;
        let committed = async {
            let message = PutRequest {
                commit: true,
                ..PutRequest::default()
            };
            self.send(message).await?;
            next_of(node, &mut self.responses).await
        };
        match with_deadline(STEP_DEADLINE, node, committed).await? {
            Some(PutResponse { stored: true, .. }) => Ok(()),
            _ => Err(cut_short(node)),
        }
    }
}
