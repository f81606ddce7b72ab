//! Makes gRPC calls to a peer, retries them on a broken connection, and decodes their responses.
//!
//! Invariants: every call names its cluster and recipient. Errors that the peer itself reports are
//! returned unchanged, and every other failure is [`Error::Unreachable`].

use std::{collections::HashMap, future::Future, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{Request, Status, Streaming};
use weir_core::{
    Digest, Epoch, Error, Keyspace, NodeId,
    blob::{Frame, FrameStream, Lease, Verified},
    progress,
    types::digest::pack,
};
use weir_metadata::ClusterState;
use weir_proto::cluster::{
    GetBatchRequest, GetRequest, get_batch_response::Item, peer_client::PeerClient,
};

use super::{
    coalesce::{Coalescer, GROUP_BYTES},
    codec::{
        MAX_MESSAGE_BYTES,
        error::{error_of, item_error},
        frame::{frame_of, frames_of},
    },
    deadline::{LOOKUP_DEADLINE, with_deadline},
    dial::{Channel, Dial},
    identity::{RemovalNotice, is_misdirected, stamp},
    link::{Connection, Link},
    results::{CallKey, Query, Reply},
};

/// The kind of traffic in a call, which determines the connection that it uses.
#[derive(Clone, Copy)]
pub(super) enum Traffic {
    Lookups,
    /// Calls that carry less than [`GROUP_BYTES`] of blobs.
    Small,
    /// Larger transfers, and all transfers for repair.
    Bulk,
}

impl Traffic {
    /// Returns the kind of traffic for a call that carries `bytes` of blobs in either direction.
    pub(super) fn of_blobs(bytes: u64) -> Self {
        if bytes < GROUP_BYTES {
            Self::Small
        } else {
            Self::Bulk
        }
    }
}

/// Coalesces writes of small blobs. Keyspaces are separated, because a store charges each batch to
/// one instance. A blob that has compressed frames is sent as frames.
type Writes =
    Coalescer<(NodeId, Epoch, Keyspace, Lease), (Verified, Vec<Frame>), Result<(), Error>>;

/// The gRPC client for all other nodes, which it reaches at the addresses in the node table.
#[derive(Clone)]
pub struct GrpcPeers {
    me: NodeId,
    state: watch::Receiver<Arc<ClusterState>>,
    dial: Dial,
    removal_notice: RemovalNotice,
    // A blocking mutex: held for map operations only, never across an await.
    links: Arc<Mutex<HashMap<NodeId, Arc<Link>>>>,
    /// Coalesces presence lookups. The response for a digest is `true` if the blob is missing.
    pub(super) lookups: Arc<Coalescer<(NodeId, Epoch, Lease), Digest, bool>>,
    pub(super) writes: Arc<Writes>,
    /// Coalesces lookups and proposals of action results.
    pub(super) results: Arc<Coalescer<CallKey, Query, Reply>>,
}

impl GrpcPeers {
    /// Creates the client for node `me`. It takes the peers' addresses from the cluster `state`.
    #[must_use]
    pub fn new(me: NodeId, state: watch::Receiver<Arc<ClusterState>>, dial: Dial) -> Self {
        Self {
            me,
            state,
            dial,
            removal_notice: RemovalNotice::default(),
            links: Arc::default(),
            lookups: Arc::default(),
            writes: Arc::default(),
            results: Arc::default(),
        }
    }

    /// Notifies `removal_notice` whenever a peer reports that this node was removed.
    #[must_use]
    pub fn listening(self, removal_notice: RemovalNotice) -> Self {
        Self {
            removal_notice,
            ..self
        }
    }

    /// Returns a client that opens its own connections, and closes them when it is dropped.
    pub(super) fn without_connections(&self) -> Self {
        Self {
            links: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the link to a member at its current address, and drops links to nodes that have left
    /// the node table.
    fn link(&self, node: NodeId) -> Result<Arc<Link>, Error> {
        let state = self.state.borrow();
        let mut links = self.links.lock();
        let Some(member) = state.members.get(&node) else {
            links.remove(&node);
            let cause = "not a member".to_owned();
            return Err(Error::Unreachable { node, cause });
        };
        if let Some(link) = links.get(&node)
            && link.address() == member.peer_address
        {
            return Ok(Arc::clone(link));
        }
        links.retain(|known, _| state.members.contains_key(known));
        let link = Arc::new(Link::new(node, member.peer_address.clone()));
        links.insert(node, Arc::clone(&link));
        Ok(link)
    }

    /// Makes a lookup call, which the peer serves from memory, within the lookup deadline.
    pub(super) async fn lookup_call<M: Clone, T, F>(
        &self,
        to: NodeId,
        message: M,
        send: impl Fn(PeerClient<Channel>, Request<M>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let call = self.call(to, Traffic::Lookups, message, send);
        with_deadline(LOOKUP_DEADLINE, to, call).await
    }

    /// Makes one call, and returns when its response starts. The caller sets the deadline. If an
    /// existing connection breaks during the call, the call is repeated on another, so every call
    /// must be safe to repeat. Otherwise the next caller would get an error whenever a peer had
    /// lost power or the network had dropped the connection.
    pub(super) async fn call<M: Clone, T, F>(
        &self,
        to: NodeId,
        traffic: Traffic,
        message: M,
        send: impl Fn(PeerClient<Channel>, Request<M>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let link = self.link(to)?;
        let cluster = self.state.borrow().cluster;
        let cluster = cluster.ok_or_else(|| Error::Unreachable {
            node: to,
            cause: "the cluster has not been initialized".into(),
        })?;
        let mut connection = match traffic {
            Traffic::Lookups => link.for_lookups(&self.dial).await?,
            Traffic::Small => link.for_small_blobs(&self.dial).await?,
            Traffic::Bulk => link.connection(&self.dial).await?,
        };
        loop {
            let mut request = Request::new(message.clone());
            stamp(&mut request, cluster, self.me, to);
            let status = match send(client(&connection), request).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            self.removal_notice.listen(&status);
            let error = error_of(to, &status);
            if is_misdirected(&status) {
                link.misdirected(&connection, status.message()).await;
            } else if let Error::Unreachable { .. } = error
                && let Some(replacement) = link.replace_broken(&self.dial, &connection).await
            {
                connection = replacement?;
                continue;
            }
            return Err(error);
        }
    }

    /// Reads one blob as a stream. `deadline` applies to the start of the response, and again to
    /// each buffer.
    pub(super) async fn stream(
        &self,
        to: NodeId,
        deadline: Duration,
        traffic: Traffic,
        message: GetRequest,
    ) -> Result<FrameStream, Error> {
        let opened = self.call(to, traffic, message, |mut client, request| async move {
            client.get(request).await
        });
        let responses = with_deadline(deadline, to, opened).await?;
        let buffers = stream::unfold(Some(responses), move |responses| async move {
            let mut responses = responses?;
            loop {
                match with_deadline(deadline, to, next_of(to, &mut responses)).await {
                    Ok(Some(response)) if response.data.is_empty() => {}
                    Ok(Some(response)) => {
                        let frame = frame_of(response.data, response.uncompressed_bytes);
                        return Some((Ok(frame), Some(responses)));
                    }
                    Ok(None) => return None,
                    Err(error) => return Some((Err(error), None)),
                }
            }
        });
        Ok(buffers.boxed())
    }

    /// Reads whole blobs and returns a result for each, unless the whole call fails. `request`
    /// provides the options, and its digests are filled in here.
    pub(super) async fn batch<T>(
        &self,
        to: NodeId,
        deadline: Duration,
        digests: &[Digest],
        request: GetBatchRequest,
        blob_of: fn(Item) -> T,
    ) -> Result<Vec<Result<T, Error>>, Error> {
        let sizes = digests.iter().map(|digest| digest.size);
        let traffic = if request.repair {
            Traffic::Bulk
        } else {
            Traffic::of_blobs(sizes.fold(0, u64::saturating_add))
        };
        let message = GetBatchRequest {
            digests: pack(digests).into(),
            ..request
        };
        let blobs = self.items(to, deadline, traffic, digests, message, blob_of);
        match blobs.await? {
            blobs if blobs.len() == digests.len() => Ok(blobs),
            blobs => Err(miscounted(to, blobs.len(), digests.len())),
        }
    }

    /// Makes a `GetBatch` call, and returns the results of the first of `digests` that the node
    /// responds to.
    pub(super) async fn items<T>(
        &self,
        to: NodeId,
        deadline: Duration,
        traffic: Traffic,
        digests: &[Digest],
        message: GetBatchRequest,
        blob_of: fn(Item) -> T,
    ) -> Result<Vec<Result<T, Error>>, Error> {
        let theirs = Epoch(message.epoch);
        let read = async {
            let opened = self.call(to, traffic, message, |mut client, request| async move {
                client.get_batch(request).await
            });
            let mut responses = opened.await?;
            let mut blobs = Vec::with_capacity(digests.len());
            while let Some(response) = next_of(to, &mut responses).await? {
                for item in response.items {
                    let Some(digest) = digests.get(blobs.len()) else {
                        return Err(miscounted(to, blobs.len() + 1, digests.len()));
                    };
                    blobs.push(match (item.code, Epoch(item.epoch)) {
                        (0, _) => Ok(blob_of(item)),
                        (_, ours) if ours > theirs => Err(Error::StaleEpoch { theirs, ours }),
                        (code, _) => Err(item_error(to, *digest, code, item.message)),
                    });
                }
            }
            Ok(blobs)
        };
        with_deadline(deadline, to, read).await
    }

    /// Like [`Self::batch`], but returns each blob as its stored frames.
    pub(super) async fn frames_batch(
        &self,
        to: NodeId,
        deadline: Duration,
        digests: &[Digest],
        request: GetBatchRequest,
    ) -> Result<Vec<Result<Vec<Frame>, Error>>, Error> {
        let request = GetBatchRequest {
            frames: true,
            ..request
        };
        let blob_of = |item: Item| item.frames.map(frames_of).unwrap_or_default();
        self.batch(to, deadline, digests, request, blob_of).await
    }
}

fn client(connection: &Connection) -> PeerClient<Channel> {
    PeerClient::new(connection.channel.clone())
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

pub(super) fn miscounted(node: NodeId, got: usize, requested: usize) -> Error {
    Error::Internal(format!(
        "node {node} returned {got} results for {requested} requests"
    ))
}

pub(super) async fn next_of<T>(
    node: NodeId,
    responses: &mut Streaming<T>,
) -> Result<Option<T>, Error> {
    let next = responses.message().await;
    progress::report();
    next.map_err(|status| error_of(node, &status))
}

pub(super) fn cut_short(node: NodeId) -> Error {
    let cause = "its response ended early".to_owned();
    Error::Unreachable { node, cause }
}
