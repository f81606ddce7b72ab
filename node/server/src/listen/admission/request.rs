//! Request body with admission control for each message.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::Extensions;
use http_body::{Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until};

use super::{
    Limits,
    call_memory::CallMemory,
    memory_budget::{Overloaded, PendingPermit, Share},
};
use crate::listen::{caller::Connection, notes::CallNotes};

/// Parser that finds the messages in the body of a request.
pub trait Framing {
    /// Takes the next bytes of the body. Returns the total length of the messages that
    /// begin in them.
    fn scan(&mut self, data: &[u8]) -> Result<u64, TooLong>;
}

/// The error of a message over the limit of its protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("message of {bytes} bytes is over the limit of {limit_bytes} bytes")]
pub struct TooLong {
    pub bytes: u64,
    pub limit_bytes: u64,
}

/// The error of a request body; `E` is that of the body inside.
#[derive(Debug, thiserror::Error)]
pub enum RequestError<E> {
    #[error(transparent)]
    Body(E),
    #[error(transparent)]
    TooLong(TooLong),
    #[error(transparent)]
    Overloaded(Overloaded),
    #[error(
        "the client sent nothing for {} s (api.stall_seconds); nothing was stored",
        .0.as_secs()
    )]
    Stalled(Duration),
    #[error(
        "the client sent a message too slowly while other calls waited for its memory \
         (api.memory_bytes); nothing was stored, try again"
    )]
    TooSlow,
}

/// A request body that takes a memory permit before each message; see [the
/// module](super).
pub struct AdmittedBody<B, F> {
    inner: B,
    share: Share,
    stall: Duration,
    /// Least size of the permit for the first message.
    first_bytes: u64,
    memory: Arc<CallMemory>,
    framing: F,
    waiting: Option<Waiting>,
    /// Beginning of the wait for the next frame.
    silent_since: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
    pace: Pace,
    over: bool,
    notes: Option<Arc<CallNotes>>,
}

/// Progress of a client that holds a permit: it has to send as many bytes as the permit is for
/// within the [hold limit](super::contention), and again for as long as it keeps the permit.
#[derive(Default)]
struct Pace {
    permit_bytes: u64,
    received: u64,
    /// Time spent waiting for the client. Time in which the node did not read is not its fault.
    waited: Duration,
}

impl Pace {
    fn new(permit_bytes: u64) -> Self {
        Self {
            permit_bytes,
            ..Self::default()
        }
    }

    fn record(&mut self, bytes: u64, waited: Duration) {
        self.received += bytes;
        self.waited += waited;
        if self.received >= self.permit_bytes {
            *self = Self::new(self.permit_bytes);
        }
    }
}

/// A frame that is held back until there is memory for the messages in it.
struct Waiting {
    permit: PendingPermit,
    frame: Frame<Bytes>,
}

impl<B, F> AdmittedBody<B, F> {
    /// Wraps the body of the request with these extensions. The permit for its first message is
    /// for `first_bytes` at least.
    pub fn new(
        inner: B,
        request: &Extensions,
        framing: F,
        limits: &Limits,
        first_bytes: u64,
        memory: Arc<CallMemory>,
    ) -> Self {
        Self {
            inner,
            share: limits.requests.share(request.get()),
            stall: limits.stall,
            first_bytes,
            memory,
            framing,
            waiting: None,
            silent_since: None,
            timer: None,
            pace: Pace::default(),
            over: false,
            notes: request.get::<Connection>().and_then(|it| it.notes.clone()),
        }
    }

    /// Changes the least size of the permit for the first message, which is still to come.
    pub fn set_first_bytes(&mut self, bytes: u64) {
        self.first_bytes = bytes;
    }

    /// Ready when the client has sent nothing for too long, or holds up other calls.
    fn poll_timeout<E>(&mut self, context: &mut Context<'_>) -> Poll<RequestError<E>> {
        let contention = &self.share.contention;
        loop {
            let now = Instant::now();
            let since = *self.silent_since.get_or_insert(now);
            let stalled_at = since + self.stall;
            if now >= stalled_at {
                return Poll::Ready(RequestError::Stalled(self.stall));
            }
            let mut check_at = since + contention.hold_limit().saturating_sub(self.pace.waited);
            if now >= check_at {
                if self.share.is_wanted() && self.memory.is_held() {
                    return Poll::Ready(RequestError::TooSlow);
                }
                check_at = now + contention.check_interval();
            }
            let wake_at = check_at.min(stalled_at);
            let timer = self
                .timer
                .get_or_insert_with(|| Box::pin(sleep_until(wake_at)));
            if timer.deadline() != wake_at {
                timer.as_mut().reset(wake_at);
            }
            ready!(timer.as_mut().poll(context));
        }
    }
}

type Polled<E> = Poll<Option<Result<Frame<Bytes>, RequestError<E>>>>;

impl<B, F> http_body::Body for AdmittedBody<B, F>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    F: Framing + Unpin,
{
    type Data = Bytes;
    type Error = RequestError<B::Error>;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled<B::Error> {
        let this = &mut *self;
        if this.over {
            return Poll::Ready(None);
        }
        let outcome = ready!(this.poll_admitted(context));
        this.over = !matches!(outcome, Some(Ok(_)));
        Poll::Ready(outcome)
    }

    fn is_end_stream(&self) -> bool {
        self.over || (self.waiting.is_none() && self.inner.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl<B, F> AdmittedBody<B, F>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    F: Framing,
{
    fn poll_admitted(&mut self, context: &mut Context<'_>) -> Polled<B::Error> {
        if self.waiting.is_none() {
            let frame = match Pin::new(&mut self.inner).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => frame,
                Poll::Ready(Some(Err(error))) => {
                    return Poll::Ready(Some(Err(RequestError::Body(error))));
                }
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return self.poll_timeout(context).map(|error| Some(Err(error))),
            };
            let waited = self.silent_since.take().map(|since| since.elapsed());
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            self.pace.record(bytes as u64, waited.unwrap_or_default());
            if let Some(notes) = &self.notes {
                notes.add_received(bytes as u64);
            }
            let begun = match frame.data_ref() {
                Some(data) => self.framing.scan(data),
                None => Ok(0),
            };
            match begun {
                Err(error) => return Poll::Ready(Some(Err(RequestError::TooLong(error)))),
                Ok(0) => return Poll::Ready(Some(Ok(frame))),
                Ok(bytes) if self.memory.covers(bytes) => return Poll::Ready(Some(Ok(frame))),
                Ok(bytes) => {
                    self.memory.begin(bytes);
                    let bytes = bytes.max(std::mem::take(&mut self.first_bytes));
                    self.pace = Pace::new(bytes);
                    match self.share.try_acquire(bytes) {
                        Ok(permit) => {
                            self.memory.set(permit);
                            return Poll::Ready(Some(Ok(frame)));
                        }
                        Err(permit) => self.waiting = Some(Waiting { permit, frame }),
                    }
                }
            }
        }
        let Some(waiting) = &mut self.waiting else {
            return Poll::Ready(None);
        };
        let permit = ready!(waiting.permit.as_mut().poll(context));
        let frame = self.waiting.take().map(|waiting| waiting.frame);
        Poll::Ready(match permit {
            Ok(permit) => {
                self.memory.set(permit);
                frame.map(Ok)
            }
            Err(error) => Some(Err(RequestError::Overloaded(error))),
        })
    }
}

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;
