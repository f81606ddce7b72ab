//! HTTP/1.1 for `object_store`, over pooled connections. Redirects are not followed.
//!
//! A deadline for a whole request would be too short for a pack on a slow link, or too long for a
//! frozen server. So a request fails when no bytes have moved for some time.

use std::{
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use http::{Method, Response, StatusCode, header::DATE};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::Incoming;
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
use weir_core::clock::unix_seconds;
use weir_net::{
    outbound::{
        self,
        http::{Connector, innermost},
    },
    pem::parse_cas,
    retry::Backoff,
};

use super::rejection::{self, Rejection};

/// Size of the pieces in which an upload is passed to hyper, so that its progress is visible. hyper
/// would otherwise take a whole pack in one step.
const STEP_BYTES: usize = 64 << 10;

/// Maximum size of an error response body that is examined.
const MAX_REJECTION_BYTES: usize = 64 << 10;

/// Maximum size of one page of a listing. 1,000 objects with the longest names take 2 MiB.
const MAX_LISTING_BYTES: usize = 16 << 20;

/// Maximum pause between the attempts of a throttled request.
const MAX_THROTTLE_PAUSE: Duration = Duration::from_secs(5);

/// How long a throttled request is retried, as a multiple of the stall timeout.
const THROTTLE_FACTOR: u32 = 4;

/// A failed connection attempt is retried only if it failed within this time.
const CONNECT_RETRY_THRESHOLD: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(super) struct Transport {
    client: outbound::http::HttpClient<Upload>,
    stall_timeout: Duration,
    throttle_timeout: Duration,
    /// `false` if the server is a credential service.
    is_bucket: bool,
    /// Time at which a request was last throttled. This blocking mutex is never held across an
    /// await.
    throttled: Arc<Mutex<Option<Instant>>>,
    /// The `Date` of the last response in Unix seconds, or 0.
    server_time: Arc<AtomicU64>,
}

impl Transport {
    pub(super) fn new(ca: Option<&str>, stall_timeout: Duration) -> anyhow::Result<Self> {
        let client = outbound::http::HttpClient::new(Connector::trusting(&parse_cas(ca)?));
        Ok(Self {
            client,
            stall_timeout,
            throttle_timeout: stall_timeout * THROTTLE_FACTOR,
            is_bucket: true,
            throttled: Arc::default(),
            server_time: Arc::default(),
        })
    }

    pub(super) fn for_credentials(
        ca: Option<&str>,
        stall_timeout: Duration,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            is_bucket: false,
            ..Self::new(ca, stall_timeout)?
        })
    }

    /// Returns how error messages refer to the server. Messages about a credential service already
    /// begin with its name.
    fn server(&self) -> &'static str {
        if self.is_bucket { "the bucket" } else { "it" }
    }

    /// `true` while a throttled request may be waiting for its next attempt.
    pub(super) fn is_throttled(&self) -> bool {
        let last = *self.throttled.lock();
        last.is_some_and(|at| at.elapsed() < 2 * MAX_THROTTLE_PAUSE)
    }

    pub(super) fn server_time(&self) -> Option<u64> {
        Some(self.server_time.load(Relaxed)).filter(|time| *time > 0)
    }

    /// Sends a request, and waits for the head of the response.
    async fn send(&self, request: HttpRequest) -> Result<Response<Incoming>, HttpError> {
        let host = request.uri().authority().map(ToString::to_string);
        let progress = Arc::new(Notify::new());
        let start = Instant::now();
        let mut response = pin!(self.client.send(request.map(|body| Upload {
            body,
            rest: Bytes::new(),
            progress: Arc::clone(&progress),
        })));
        let response = loop {
            tokio::select! {
                response = &mut response => break response,
                moved = timeout(self.stall_timeout, progress.notified()) => {
                    moved.map_err(|_| stalled(self.server(), self.stall_timeout))?;
                }
            }
        };
        response.map_err(|error| {
            if error.is_connect {
                problem(
                    if start.elapsed() < CONNECT_RETRY_THRESHOLD {
                        HttpErrorKind::Connect
                    } else {
                        HttpErrorKind::Unknown
                    },
                    format!("no connection to {}: {error}", host.unwrap_or_default()),
                )
            } else {
                interrupted(self.server(), &error)
            }
        })
    }

    /// Wraps a response body so that it fails if it stalls. Only the time spent waiting for data
    /// counts.
    fn watch(&self, body: Incoming) -> HttpResponseBody {
        let server = self.server();
        let limit = self.stall_timeout;
        let frames = stream::try_unfold(body, move |mut body| async move {
            let frame = timeout(limit, body.frame()).await;
            let frame = frame.map_err(|_| stalled(server, limit))?.transpose();
            let frame = frame.map_err(|error| interrupted(server, innermost(&error)))?;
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
    /// Sends a request. Error responses are converted to errors here, because the library would
    /// quote their bodies.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let started = Instant::now();
        let mut backoff = Backoff::up_to(MAX_THROTTLE_PAUSE);
        loop {
            let (mut head, body) = self.send(request.clone()).await?.into_parts();
            let body = self.watch(body);
            let date = head.headers.get(DATE).and_then(|value| value.to_str().ok());
            if let Some(time) = date.and_then(|date| httpdate::parse_http_date(date).ok()) {
                self.server_time.store(unix_seconds(time), Relaxed);
            }
            if head.status.is_success() {
                head.extensions.insert(request.uri().clone());
                return Ok(Response::from_parts(head, checked(&request, body).await?));
            }
            let body = Limited::new(body, MAX_REJECTION_BYTES).collect().await;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            let body = String::from_utf8_lossy(&body);
            let status = head.status;
            // The response to HEAD has no body.
            if rejection::is_missing_object(status, &body)
                || (request.method() == Method::HEAD && status == StatusCode::NOT_FOUND)
            {
                return Ok(Response::from_parts(head, Bytes::new().into()));
            }
            if rejection::is_throttling(status, &body) && started.elapsed() < self.throttle_timeout
            {
                *self.throttled.lock() = Some(Instant::now());
                sleep(backoff.next_pause()).await;
                continue;
            }
            let rejection = Rejection {
                status,
                is_transient: rejection::is_transient(status, &body),
                text: if self.is_bucket {
                    rejection::explain(status, &head.headers, &body)
                } else {
                    rejection::with_code("it has rejected the request", status, &body)
                },
            };
            let kind = if rejection.is_transient && !rejection::is_throttling(status, &body) {
                HttpErrorKind::Request
            } else {
                HttpErrorKind::Unknown
            };
            return Err(HttpError::new(kind, rejection));
        }
    }
}

/// Returns the body of a successful response, or an error if it is a listing that omits objects.
async fn checked(
    request: &HttpRequest,
    body: HttpResponseBody,
) -> Result<HttpResponseBody, HttpError> {
    if !request
        .uri()
        .query()
        .is_some_and(|query| query.contains("list-type="))
    {
        return Ok(body);
    }
    let page = Limited::new(body, MAX_LISTING_BYTES).collect().await;
    let page = page
        .map_err(|error| interrupted("the bucket", innermost(&*error)))?
        .to_bytes();
    match rejection::listing_defect(&String::from_utf8_lossy(&page)) {
        Some(defect) => Err(problem(HttpErrorKind::Unknown, defect.into())),
        None => Ok(page.into()),
    }
}

/// Creates an error for the library, which retries the kinds `Connect` and `Request` but never
/// `Unknown`.
fn problem(kind: HttpErrorKind, text: String) -> HttpError {
    HttpError::new_boxed(kind, text.into())
}

fn stalled(server: &str, limit: Duration) -> HttpError {
    let text = format!("{server} has not responded for {limit:?}");
    problem(HttpErrorKind::Unknown, text)
}

/// Creates the error for a broken connection. It is retried, since every request of the archive is
/// safe to repeat.
fn interrupted(server: &str, cause: &dyn std::error::Error) -> HttpError {
    let text = format!("the connection to {server} failed: {cause}");
    problem(HttpErrorKind::Request, text)
}

/// A request body that reports progress each time the connection takes a piece from it.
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
