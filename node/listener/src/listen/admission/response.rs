//! Response bodies that hold their memory permit until their bytes are sent, subject to the
//! caller's rate limits.
//!
//! A handler puts the permit for a response into its extensions. If that permit cannot be converted
//! into a reserved one, the client gets a short time to read, and the rest is then moved to a
//! backlog.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{future::BoxFuture, stream};
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt, StreamBody};
use tokio::{sync::Mutex, time::sleep};
use tonic::{Status, body::Body};
use weir_core::task::spawn;

use super::{
    OWN_BYTES,
    backlog::Backlog,
    calls::{CallPermit, Step},
    memory_budget::MemoryPermit,
    usage::Direction,
};

/// How long a working permit may be held while waiting for a client. A client that reads within
/// this time needs no temporary file, and slows down the following calls instead.
pub(super) const GRACE: Duration = Duration::from_millis(50);

/// Maximum number of bytes that are passed to a connection at a time without a permit. The
/// connection may hold two such slices.
pub(super) const SLICE_BYTES: usize = OWN_BYTES as usize / 2;

/// The response extension that carries the response's memory permit.
#[derive(Clone)]
pub struct ResponsePermit(Arc<MemoryPermit>);

impl From<MemoryPermit> for ResponsePermit {
    fn from(permit: MemoryPermit) -> Self {
        Self(Arc::new(permit))
    }
}

/// Bytes that release their permit when the last slice of them is dropped.
struct PermittedBytes {
    bytes: Bytes,
    _permit: Arc<MemoryPermit>,
}

impl AsRef<[u8]> for PermittedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Attaches a permit to bytes, without copying them.
pub fn hold_permit(bytes: Bytes, permit: Arc<MemoryPermit>) -> Bytes {
    Bytes::from_owner(PermittedBytes {
        bytes,
        _permit: permit,
    })
}

impl CallPermit {
    /// Finishes a request, and wraps its response in admission control. The call counts as in
    /// progress until the response is sent or dropped.
    pub async fn respond(self, mut response: Response<Body>) -> Response<Body> {
        self.call.hold_message(None);
        let permit = response.extensions_mut().remove::<ResponsePermit>();
        let mut permit = permit.map(|permit| permit.0);
        let length = response.body().size_hint().exact();
        let cannot_reserve = |memory_permit: &mut Arc<_>| {
            Arc::get_mut(memory_permit).is_some_and(|permit| !MemoryPermit::try_reserve(permit))
        };
        if let Some(working) = permit.take_if(cannot_reserve) {
            let backlog = (self.limits).backlog_within(&self.limits.responses, Some(&self.call));
            response = response.map(|body| spill_unread(body, working, backlog));
        }
        if let Some(pause) = self.call.pause(&self.limits, Step::Respond, 0) {
            pause.await;
        }
        response.map(|inner| {
            Body::new(ResponseBody {
                inner,
                length,
                permit,
                paused: None,
                rest: Bytes::new(),
                call: self,
            })
        })
    }
}

struct ResponseBody {
    inner: Body,
    /// The number of bytes remaining, if known.
    length: Option<u64>,
    permit: Option<Arc<MemoryPermit>>,
    paused: Option<(BoxFuture<'static, ()>, Bytes)>,
    /// The part of the latest frame that a rate limit has left for later steps.
    rest: Bytes,
    call: CallPermit,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let data = loop {
            if let Some((pause, data)) = &mut this.paused {
                ready!(pause.as_mut().poll(context));
                let data = std::mem::take(data);
                this.paused = None;
                break data;
            }
            if this.rest.is_empty() {
                this.rest = match ready!(Pin::new(&mut this.inner).poll_frame(context)) {
                    Some(Ok(frame)) if frame.is_data() => frame.into_data().unwrap_or_default(),
                    other => return Poll::Ready(other),
                };
            }
            let data = this
                .rest
                .split_to(this.rest.len().min(this.call.call.step_bytes()));
            let CallPermit { limits, call } = &this.call;
            let bytes = data.len() as u64;
            call.add_bytes(Direction::Sent, bytes);
            match call.pause(limits, Step::Send, bytes) {
                Some(pause) => this.paused = Some((pause, data)),
                None => break data,
            }
        };
        this.length = this
            .length
            .map(|length| length.saturating_sub(data.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(match &this.permit {
            Some(permit) => hold_permit(data, Arc::clone(permit)),
            None => data,
        }))))
    }

    fn is_end_stream(&self) -> bool {
        self.paused.is_none() && self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.length.map(SizeHint::with_exact).unwrap_or_default()
    }
}

/// A response body for which no memory could be reserved. What the client does not read in time is
/// moved to a backlog.
struct SpillingBody {
    /// The bytes already moved out of the body, which are sent first.
    backlog: Backlog,
    /// The unsent part of the latest frame from the body.
    frame: Bytes,
    /// The wrapped body, or `None` once it has ended.
    body: Option<Body>,
    /// The body's trailers or its error, which are sent last.
    end: Option<Result<Frame<Bytes>, Status>>,
    permit: Option<Arc<MemoryPermit>>,
}

/// Wraps a body so that it is sent in copied slices, and the connection holds none of its memory.
/// After a grace period, the unread rest is moved to `backlog` and the permit is released.
fn spill_unread(body: Body, permit: Arc<MemoryPermit>, backlog: Backlog) -> Body {
    let grace = if permit.is_small() {
        Duration::ZERO
    } else {
        GRACE
    };
    // An async mutex, because it is held while waiting for the body or the backlog.
    let spilling = Arc::new(Mutex::new(SpillingBody {
        backlog,
        frame: Bytes::new(),
        body: Some(body),
        end: None,
        permit: Some(permit),
    }));
    let unread = Arc::downgrade(&spilling);
    spawn(async move {
        sleep(grace).await;
        while let Some(spilling) = unread.upgrade()
            && spilling.lock().await.move_frame().await
        {}
    });
    Body::new(StreamBody::new(stream::unfold(
        spilling,
        async |spilling| {
            let next = spilling.lock().await.next().await;
            Some((next?, spilling))
        },
    )))
}

impl SpillingBody {
    async fn next(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        let slice = match self.backlog.pop(SLICE_BYTES).await {
            Err(error) => return Some(Err(Status::internal(error.to_string()))),
            Ok(Some(slice)) => slice,
            Ok(None) if self.fill().await => self.frame.split_to(SLICE_BYTES.min(self.frame.len())),
            Ok(None) => return self.end.take(),
        };
        Some(Ok(Frame::data(Bytes::copy_from_slice(&slice))))
    }

    /// Moves one frame to the backlog. Returns `false` at the end of the body, or if the backlog is
    /// full.
    async fn move_frame(&mut self) -> bool {
        self.fill().await && self.backlog.try_push(std::mem::take(&mut self.frame)).await
    }

    /// Reads the next frame from the body unless one is buffered. At the end of the body, releases
    /// the permit and returns `false`.
    async fn fill(&mut self) -> bool {
        while self.frame.is_empty() {
            let Some(body) = &mut self.body else {
                return false;
            };
            match body.frame().await {
                Some(Ok(frame)) if frame.is_data() => {
                    self.frame = frame.into_data().unwrap_or_default()
                }
                end => {
                    (self.frame, self.body, self.end, self.permit) = (Bytes::new(), None, end, None)
                }
            }
        }
        true
    }
}
