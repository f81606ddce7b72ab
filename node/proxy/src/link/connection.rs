//! One HTTP/2 connection to a node, which fails its calls if the node goes silent.
//!
//! Pings would detect that too, but servers built on gRPC's own libraries close a connection that
//! pings more than once in five minutes. So a silent node is sent an ordinary call instead, and any
//! response shows that it is alive.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use http::{Request, Response, Uri, header::AUTHORIZATION};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use tonic::{Status, body::Body};
use weir_core::task::{AbortOnDrop, spawn};
use weir_net::http2::{self, Http2Settings};
use weir_reapi::client::{Client, is_interrupted};

use super::{
    Opened, Server,
    lane::Lane,
    watched::{Watch, Watched},
};
use crate::messages::holding;

/// Silence during a call after which the node is probed, and after which it counts as dead.
const PROBE_AFTER: Duration = Duration::from_secs(3);
const DEAD_AFTER: Duration = Duration::from_secs(7);

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of concurrent calls. A node allows 256, and the probe needs one.
const MAX_CALLS: usize = 250;

/// A time after which no server objects to a ping.
const PING_TIME: Duration = Duration::from_secs(360);

pub(super) struct Connection {
    client: http2::Client,
    origin: Uri,
    calls: Arc<Semaphore>,
    /// `true` if a request was sent after the last sign of life. Its client may have given up since,
    /// but the next one should not wait for the same silence again.
    is_awaited: AtomicBool,
    watch: Watch,
    server: Arc<dyn Server>,
}

impl Connection {
    pub(super) async fn start(
        Opened { socket, origin }: Opened,
        server: Arc<dyn Server>,
        lane: Lane,
        watch: Watch,
    ) -> anyhow::Result<Arc<Self>> {
        let settings = Http2Settings {
            streams: MAX_CALLS as u32,
            stream_window: lane.window_bytes(),
            budget: None,
            ping_interval: PING_TIME,
            ping_timeout: PING_TIME,
        };
        let socket = Watched::new(socket, watch.clone());
        let this = Arc::new(Self {
            client: http2::Client::start(socket, &settings).await?,
            origin,
            calls: Arc::new(Semaphore::new(MAX_CALLS)),
            is_awaited: AtomicBool::new(false),
            watch,
            server,
        });
        spawn(watch_for_silence(Arc::downgrade(&this)));
        Ok(this)
    }

    pub(super) async fn send(
        self: &Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let call = Arc::clone(&self.calls).acquire_owned().await;
        self.is_awaited.store(true, Relaxed);
        let response = self.send_uncounted(request).await?;
        Ok(holding(response, (call, Arc::clone(self))))
    }

    /// Makes a call that every server responds to at once, if only with an error. Fails if the node
    /// is unavailable.
    pub(super) async fn probe(self: Arc<Self>) -> Result<(), Status> {
        let transport = tower::service_fn(move |mut request: Request<Body>| {
            let this = Arc::clone(&self);
            let token = this.server.token().map(|token| (AUTHORIZATION, token));
            request.headers_mut().extend(token);
            async move { this.send_uncounted(request).await }
        });
        let outcome = Client::new(transport, "")
            .without_retries()
            .capabilities()
            .await;
        if is_interrupted(&outcome) {
            outcome.map(drop)
        } else {
            Ok(())
        }
    }

    fn is_awaited(&self) -> bool {
        self.is_awaited.load(Relaxed) || self.calls.available_permits() < MAX_CALLS
    }

    async fn send_uncounted(&self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() =
            Uri::from_parts(uri).map_err(|error| Status::internal(error.to_string()))?;
        let Some(client) = self.client.clone().ready().await else {
            self.watch.closed.cancel();
            return Err(Status::unavailable("the server has closed the connection"));
        };
        client.send(request).await
    }
}

async fn watch_for_silence(connection: Weak<Connection>) {
    let mut silent_since = Instant::now();
    let mut probe = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(connection) = connection.upgrade() else {
            return;
        };
        if connection.watch.has_sign_of_life.swap(false, Relaxed) {
            connection.is_awaited.store(false, Relaxed);
            (silent_since, probe) = (Instant::now(), None);
        } else if !connection.is_awaited() {
            silent_since = Instant::now();
        } else if silent_since.elapsed() >= DEAD_AFTER {
            return connection.watch.broken.cancel();
        } else if silent_since.elapsed() >= PROBE_AFTER && probe.is_none() {
            probe = Some(AbortOnDrop(spawn(connection.probe())));
        }
    }
}
