//! A test server with in-memory stores and consensus, and helpers to send requests to it.

use std::{
    future::{Future, ready},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response, header::HOST, request::Builder};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, sync::mpsc};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};
use tonic_health::ServingStatus;
use tower::BoxError;
use weir_auth::access::{Access, AccessSource};
use weir_core::{
    BlobHash, ClusterId, Digest, Error, NodeId,
    blob::{
        BlobStore, BlobStream, ByteRange, Frame, FrameStream, Lease, Put, Upload, Verified,
        put_bytes,
    },
    testing::MemoryStore,
    types::error::QuorumError,
};
use weir_daemon::{
    assemble::{ClientPort, ClientPortParts},
    config::ApiConfig,
};
use weir_listener::listen::{Listener, PortSettings};
use weir_metadata::{
    Command, Settings,
    consensus::Consensus,
    testing::{MemoryConsensus, init_cluster},
};
use weir_proto::reapi;
use weir_protocols::http::Usage;
use weir_replication::testing::action_cache;

pub(crate) use weir_core::testing::sample;
pub(crate) use weir_metadata::testing::member;

/// A node's client port.
pub(crate) struct Server {
    pub(crate) channel: Channel,
    pub(crate) store: ProbedStore,
    pub(crate) consensus: Arc<MemoryConsensus>,
    /// `true` while some node of the cluster rejects uploads.
    pub(crate) is_refusing: Arc<AtomicBool>,
    pub(crate) endpoint: Endpoint,
}

impl Server {
    pub(crate) async fn start() -> Self {
        Self::with(ApiConfig::default(), Settings::default()).await
    }

    pub(crate) async fn with(config: ApiConfig, settings: Settings) -> Self {
        Self::with_rules(config, settings, "").await
    }

    /// Starts a server with access rules.
    pub(crate) async fn with_rules(config: ApiConfig, settings: Settings, rules: &str) -> Self {
        let consensus = Arc::new(new_cluster(settings).await);
        let store = ProbedStore::default();
        let is_refusing = Arc::new(AtomicBool::new(false));
        let asked = is_refusing.clone();
        let parts = ClientPortParts {
            outside: Default::default(),
            chunked: None,
            refusals: Arc::new(move || Box::pin(ready(asked.load(Ordering::Relaxed)))),
            store: Arc::new(store.clone()),
            consensus: consensus.clone(),
            action_cache: action_cache(&store.inner, &*consensus),
            suspects: mpsc::channel(1).0,
            usage: Arc::new(Usage::default),
            config,
        };
        let access = Access::parse(rules).expect("the rules make sense");
        let (endpoint, channel) = serve(parts, access).await;
        Self {
            channel,
            store,
            consensus,
            is_refusing,
            endpoint,
        }
    }

    /// Opens another connection to the server.
    pub(crate) async fn another_channel(&self) -> Channel {
        self.endpoint.connect().await.expect("the server listens")
    }

    /// Opens a connection whose flow control window lets only one byte of each unread response
    /// through.
    pub(crate) async fn narrow_channel(&self) -> Channel {
        let endpoint = self.endpoint.clone().initial_stream_window_size(1_u32);
        endpoint.connect().await.expect("the server listens")
    }

    /// Sends an HTTP/1.1 request, and reads the whole response.
    pub(crate) async fn http(&self, request: Builder, body: impl Into<Bytes>) -> Response<Bytes> {
        let body = Full::new(body.into());
        self.send(request.body(body).expect("a good request")).await
    }

    /// Sends a request like [`Self::http`], with a body of any type.
    pub(crate) async fn send<B>(&self, request: Request<B>) -> Response<Bytes>
    where
        B: http_body::Body<Data: Send, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        send(&self.endpoint, request).await
    }

    /// Puts a blob directly into the store, bypassing the services.
    pub(crate) async fn put(&self, bytes: impl Into<Bytes>) -> Digest {
        put_bytes(&self.store.inner, bytes.into())
            .await
            .expect("memory has room")
    }
}

/// Creates a one-node cluster with a unique id, because a cluster does not mirror one with the same
/// id.
async fn new_cluster(settings: Settings) -> MemoryConsensus {
    static CLUSTERS: AtomicUsize = AtomicUsize::new(1);
    let cluster = ClusterId(CLUSTERS.fetch_add(1, Ordering::Relaxed) as u128);
    let id = NodeId(1);
    let member = member(1);
    let consensus = MemoryConsensus::empty(id);
    for command in [
        init_cluster(cluster, settings),
        Command::AddMember { id, member },
        Command::Activate { nodes: [id].into() },
    ] {
        consensus
            .propose(command)
            .await
            .expect("one member is a cluster");
    }
    consensus
}

/// Sends an HTTP/1.1 request, and reads the whole response.
pub(crate) async fn send<B>(server: &Endpoint, mut request: Request<B>) -> Response<Bytes>
where
    B: http_body::Body<Data: Send, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    let host = server.uri().authority().expect("it has an address");
    let stream = TcpStream::connect(host.as_str()).await.expect("it listens");
    let (mut client, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .expect("nothing is sent yet");
    tokio::spawn(connection);
    let host = host.as_str().parse().expect("a good header");
    request.headers_mut().insert(HOST, host);
    let response = client.send_request(request).await.expect("answered");
    let (head, body) = response.into_parts();
    let body = body.collect().await.expect("answered to the end");
    Response::from_parts(head, body.to_bytes())
}

/// Serves a client port, and returns its endpoint and a connection to it.
pub(crate) async fn serve(parts: ClientPortParts, access: Access) -> (Endpoint, Channel) {
    let port = ClientPort::new(parts).await.expect("descriptors are whole");
    port.health.set(ServingStatus::Serving).await;
    let settings = PortSettings::client(([127, 0, 0, 1], 0).into()).with_gzip(true);
    let listener = Listener::bind(settings).await.expect("a port is free");
    let address = listener.address().expect("it is bound");
    // The server stops when the test's runtime does.
    listener.serve(port.routes, AccessSource::fixed(access));
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a good URL");
    let channel = endpoint.connect().await.expect("the server listens");
    (endpoint, channel)
}

/// A store that can simulate a lost quorum, and that counts calls and open uploads.
#[derive(Clone, Default)]
pub(crate) struct ProbedStore {
    pub(crate) inner: MemoryStore,
    quorum_lost: Arc<AtomicBool>,
    read_fails: Arc<AtomicBool>,
    questions: Arc<AtomicUsize>,
    live_uploads: Arc<AtomicUsize>,
}

impl ProbedStore {
    pub(crate) fn lose_quorum(&self, lost: bool) {
        self.quorum_lost.store(lost, Ordering::SeqCst);
    }

    /// Makes the next batch read fail as if no node were reachable.
    pub(crate) fn fail_next_read(&self) {
        self.read_fails.store(true, Ordering::SeqCst);
    }

    /// Returns the number of FindMissing calls.
    pub(crate) fn questions(&self) -> usize {
        self.questions.load(Ordering::SeqCst)
    }

    /// Returns the number of uploads that are neither finished nor dropped.
    pub(crate) fn live_uploads(&self) -> usize {
        self.live_uploads.load(Ordering::SeqCst)
    }

    fn need_quorum(&self, doing: &'static str) -> Result<(), Error> {
        if !self.quorum_lost.load(Ordering::SeqCst) {
            return Ok(());
        }
        Err(Error::NoQuorum(QuorumError {
            doing,
            needed: 2,
            got: 1,
            causes: vec![(NodeId(7), "it is away".into())],
        }))
    }
}

#[async_trait]
impl BlobStore for ProbedStore {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        self.questions.fetch_add(1, Ordering::SeqCst);
        self.need_quorum("find missing blobs")?;
        self.inner.find_missing(digests, lease).await
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        self.need_quorum("find size of blob")?;
        self.inner.size_of(blob).await
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        self.inner.get(digest, range).await
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        if self.read_fails.swap(false, Ordering::SeqCst) {
            let node = NodeId(7);
            let cause = "it is away".into();
            return vec![Err(Error::Unreachable { node, cause }); digests.len()];
        }
        self.inner.get_batch(digests).await
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        self.inner.get_frames(digest).await
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        self.inner.get_frames_batch(digests).await
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        self.need_quorum("write blob")?;
        Ok(match self.inner.put(digest).await? {
            Put::Present => Put::Present,
            Put::Upload(upload) => {
                self.live_uploads.fetch_add(1, Ordering::SeqCst);
                let live = LiveUpload(self.live_uploads.clone());
                Put::Upload(Box::new(ProbedUpload { upload, live }))
            }
        })
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        if let Err(error) = self.need_quorum("write blob") {
            return blobs.iter().map(|_| Err(error.clone())).collect();
        }
        self.inner.put_batch(blobs).await
    }
}

struct ProbedUpload {
    upload: Box<dyn Upload>,
    live: LiveUpload,
}

struct LiveUpload(Arc<AtomicUsize>);

impl Drop for LiveUpload {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[async_trait]
impl Upload for ProbedUpload {
    async fn write(&mut self, chunk: Bytes) -> Result<(), Error> {
        self.upload.write(chunk).await
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        let Self { upload, live } = *self;
        let outcome = upload.commit().await;
        drop(live);
        outcome
    }
}

/// Waits until a condition holds. The timeout only catches a hang: on a busy machine, retention
/// pauses for up to ten seconds between two steps.
pub(crate) async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    let poll = async {
        while !holds().await {
            tokio::task::yield_now().await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(180), poll).await;
    assert!(waited.is_ok(), "waited in vain until {what}");
}

/// Returns the status code of a call that must have failed.
pub(crate) fn code<T: std::fmt::Debug>(outcome: Result<T, Status>) -> Code {
    let status = outcome.expect_err("must be refused");
    assert!(!status.message().is_empty(), "{status:?} says nothing");
    status.code()
}

/// Returns the reason why a lookup, which must be a miss, is unconfirmed, or `None` if the miss is
/// confirmed.
pub(crate) fn unconfirmed<T: std::fmt::Debug>(outcome: Result<T, Status>) -> Option<String> {
    let status = outcome.expect_err("must be a miss");
    assert_eq!(status.code(), Code::NotFound, "{status:?}");
    let reason = status.metadata().get("weir-unconfirmed")?;
    Some(reason.to_str().expect("it is a word").to_owned())
}

pub(crate) fn wire(digest: Digest) -> reapi::Digest {
    reapi::Digest {
        hash: digest.hash_hex(),
        size_bytes: digest.size as i64,
    }
}

/// Encodes a Directory message with these files and subdirectories.
pub(crate) fn directory(files: &[Digest], directories: &[Digest]) -> Bytes {
    use prost::Message;
    let file = |(index, digest): (usize, &Digest)| reapi::FileNode {
        name: format!("file{index}"),
        digest: Some(wire(*digest)),
        ..Default::default()
    };
    let node = |(index, digest): (usize, &Digest)| reapi::DirectoryNode {
        name: format!("directory{index}"),
        digest: Some(wire(*digest)),
    };
    let message = reapi::Directory {
        files: files.iter().enumerate().map(file).collect(),
        directories: directories.iter().enumerate().map(node).collect(),
        ..Default::default()
    };
    message.encode_to_vec().into()
}
