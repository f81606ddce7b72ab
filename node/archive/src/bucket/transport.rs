//! HTTP/1.1 for `object_store`, over pooled connections. Redirects are not followed.
//!
//! A deadline for a whole request would be too short for a pack on a slow link, or too long for a
//! frozen server. So a request fails when no bytes have moved for some time.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{future::BoxFuture, stream};
use http::{Method, Response, StatusCode, Uri};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::{body::Incoming, rt::ReadBufCursor};
use hyper_util::{
    client::legacy::{
        Client,
        connect::{Connected, Connection},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
        HttpResponse, HttpResponseBody, HttpService,
    },
};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use weir_net::outbound::{Destination, Outbound, Socket, TlsClient, parse_cas};

use super::{
    innermost,
    rejection::{self, Rejection},
};

/// Amazon closes idle connections after about 20 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

const MAX_IDLE_CONNECTIONS: usize = 32;

/// Bytes of an upload that count as progress. hyper would take a whole pack at once.
const STEP_BYTES: usize = 64 << 10;

/// Longest error response that is examined.
const MAX_REJECTION_BYTES: usize = 64 << 10;

/// Longest page of a listing: 1,000 objects with the longest names take 2 MiB.
const MAX_LISTING_BYTES: usize = 16 << 20;

/// Pauses between the attempts of a throttled request.
const FIRST_THROTTLE_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_THROTTLE_PAUSE: Duration = Duration::from_secs(5);

/// A throttled request is repeated for this many stall timeouts.
const THROTTLE_FACTOR: u32 = 4;

#[derive(Clone, Debug)]
pub(super) struct Transport {
    client: Client<Dialer, Upload>,
    stall_timeout: Duration,
    throttle_patience: Duration,
    /// The last time that a request was throttled. A blocking mutex: never held across an await.
    throttled: Arc<Mutex<Option<Instant>>>,
}

impl Transport {
    /// Blocks to read the system's CA certificates, unless `ca` replaces them.
    pub(super) fn new(ca: Option<&str>, stall_timeout: Duration) -> anyhow::Result<Self> {
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .build(Dialer(TlsClient::http1(parse_cas(ca)?)?));
        Ok(Self {
            client,
            stall_timeout,
            throttle_patience: stall_timeout * THROTTLE_FACTOR,
            throttled: Arc::default(),
        })
    }

    /// `true` while a throttled request may be waiting for its next attempt.
    pub(super) fn is_throttled(&self) -> bool {
        let last = *self.throttled.lock();
        last.is_some_and(|at| at.elapsed() < 2 * LONGEST_THROTTLE_PAUSE)
    }

    /// Sends a request, and waits for the head of the response.
    async fn send(&self, request: HttpRequest) -> Result<Response<Incoming>, HttpError> {
        let host = request.uri().authority().map(ToString::to_string);
        let progress = Arc::new(Notify::new());
        let mut response = self.client.request(request.map(|body| Upload {
            body,
            rest: Bytes::new(),
            progress: Arc::clone(&progress),
        }));
        let response = loop {
            tokio::select! {
                response = &mut response => break response,
                moved = timeout(self.stall_timeout, progress.notified()) => {
                    moved.map_err(|_| stalled(self.stall_timeout))?;
                }
            }
        };
        response.map_err(|error| {
            let (host, cause) = (host.unwrap_or_default(), innermost(&error));
            match error.is_connect() {
                true => problem(
                    HttpErrorKind::Connect,
                    format!("no connection to {host}: {cause}"),
                ),
                false => interrupted(cause),
            }
        })
    }

    /// A response body that fails if it stalls. Only the time spent waiting for it counts.
    fn watch(&self, body: Incoming) -> HttpResponseBody {
        let limit = self.stall_timeout;
        let frames = stream::try_unfold(body, move |mut body| async move {
            let frame = timeout(limit, body.frame()).await;
            let frame = frame.map_err(|_| stalled(limit))?.transpose();
            let frame = frame.map_err(|error| interrupted(innermost(&error)))?;
            Ok(frame.map(|frame| (frame, body)))
        });
        HttpResponseBody::new(StreamBody::new(frames))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    /// Turns error responses into errors here, since the library would quote their bodies.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (started, mut pause) = (Instant::now(), FIRST_THROTTLE_PAUSE);
        loop {
            let (mut head, body) = self.send(request.clone()).await?.into_parts();
            let body = self.watch(body);
            if head.status.is_success() {
                head.extensions.insert(request.uri().clone());
                return Ok(Response::from_parts(head, checked(&request, body).await?));
            }
            let body = Limited::new(body, MAX_REJECTION_BYTES).collect().await;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            let (body, status) = (String::from_utf8_lossy(&body), head.status);
            // The response to HEAD has no body.
            if rejection::is_missing_object(status, &body)
                || (request.method() == Method::HEAD && status == StatusCode::NOT_FOUND)
            {
                return Ok(Response::from_parts(head, Bytes::new().into()));
            }
            if rejection::is_throttling(status, &body) && started.elapsed() < self.throttle_patience
            {
                *self.throttled.lock() = Some(Instant::now());
                sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
                pause = LONGEST_THROTTLE_PAUSE.min(pause * 2);
                continue;
            }
            let rejection = Rejection {
                status,
                is_transient: rejection::is_transient(status, &body),
                text: rejection::explain(status, &head.headers, &body),
            };
            let kind = match rejection.is_transient {
                true => HttpErrorKind::Request,
                false => HttpErrorKind::Unknown,
            };
            return Err(HttpError::new(kind, rejection));
        }
    }
}

/// The body of a successful response, unless it is a listing that leaves objects out.
async fn checked(
    request: &HttpRequest,
    body: HttpResponseBody,
) -> Result<HttpResponseBody, HttpError> {
    if !request
        .uri()
        .query()
        .is_some_and(|it| it.contains("list-type="))
    {
        return Ok(body);
    }
    let page = Limited::new(body, MAX_LISTING_BYTES).collect().await;
    let page = page
        .map_err(|error| interrupted(innermost(&*error)))?
        .to_bytes();
    match rejection::listing_defect(&String::from_utf8_lossy(&page)) {
        Some(defect) => Err(problem(HttpErrorKind::Unknown, defect.into())),
        None => Ok(page.into()),
    }
}

/// The library retries the kinds `Connect` and `Request`, and never `Unknown`.
fn problem(kind: HttpErrorKind, text: String) -> HttpError {
    HttpError::new_boxed(kind, text.into())
}

fn stalled(limit: Duration) -> HttpError {
    let text = format!("the bucket has not responded for {limit:?}");
    problem(HttpErrorKind::Unknown, text)
}

/// Every request of the archive can be repeated.
fn interrupted(cause: &dyn std::error::Error) -> HttpError {
    let text = format!("the connection to the bucket failed: {cause}");
    problem(HttpErrorKind::Request, text)
}

/// A request body that reports each step that the connection takes from it.
struct Upload {
    body: HttpRequestBody,
    rest: Bytes,
    progress: Arc<Notify>,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) else {
                return Poll::Ready(None);
            };
            self.rest = frame.into_data().unwrap_or_default();
        }
        self.progress.notify_one();
        let step = self.rest.len().min(STEP_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(step)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64 + self.body.size_hint().lower())
    }
}

/// Opens the connections of the pool.
#[derive(Clone)]
struct Dialer(TlsClient);

impl Dialer {
    async fn dial(self, uri: Uri) -> io::Result<Stream> {
        let is_tls = uri.scheme_str() == Some("https");
        let to = Destination {
            host: uri.host().unwrap_or_default(),
            port: uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 }),
            tls: is_tls.then_some(&self.0),
        };
        let socket = Outbound::current().connect(to).await?;
        Ok(Stream(TokioIo::new(socket)))
    }
}

impl tower::Service<Uri> for Dialer {
    type Response = Stream;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Stream>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().dial(uri))
    }
}

/// A socket with the traits that the pool requires.
struct Stream(TokioIo<Box<dyn Socket>>);

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl hyper::rt::Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl hyper::rt::Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
