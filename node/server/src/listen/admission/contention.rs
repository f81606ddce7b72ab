//! Deadlines for clients that hold memory which other callers are waiting for.
//!
//! A fixed deadline for each message would cut off slow links on an idle node. So a client may be
//! as slow as it likes until another call *starves*: it has waited a quarter of its patience for a
//! limit that callers share. Then whoever has held a part of that limit for half of the patience,
//! waiting on its client, loses it. A request fails; a response costs its connection.
//!
//! A caller that waits for its own share starves nobody, and guests that wait for the guests' half
//! displace only guests.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::Extensions;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::listen::{caller::Connection, hangup::Hangup};

/// A limit that callers share.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SharedLimit {
    Guests,
    Whole,
}

/// The starving calls of a budget, and the response frames that may have to make way for them.
pub(super) struct Contention {
    patience: Duration,
    /// Number of starving calls, by [`SharedLimit`].
    starving: [AtomicUsize; 2],
    // A blocking mutex: held for map operations only.
    unsent: Mutex<UnsentFrames>,
}

/// Frames in the send queues of connections, oldest first.
#[derive(Default)]
struct UnsentFrames {
    next: u64,
    frames: BTreeMap<u64, (Instant, Recipient)>,
}

#[derive(Clone)]
struct Recipient {
    hangup: Hangup,
    is_guest: bool,
}

impl Contention {
    pub(super) fn new(patience: Duration) -> Arc<Self> {
        Arc::new(Self {
            patience,
            starving: Default::default(),
            unsent: Mutex::default(),
        })
    }

    /// Time for which a client may hold memory while others starve.
    pub(super) fn hold_limit(&self) -> Duration {
        self.patience / 2
    }

    /// Interval in which overdue clients are looked for.
    pub(super) fn check_interval(&self) -> Duration {
        (self.patience / 16).max(Duration::from_millis(10))
    }

    /// `true` if a call starves for memory that a caller of this kind holds.
    pub(super) fn is_starving(&self, holder_is_guest: bool) -> bool {
        let starves = |limit: SharedLimit| self.starving[limit as usize].load(Relaxed) > 0;
        starves(SharedLimit::Whole) || holder_is_guest && starves(SharedLimit::Guests)
    }

    /// Runs beside a call's wait for a limit, and displaces slow clients. Never returns.
    pub(super) async fn press<T>(&self, limit: SharedLimit) -> T {
        sleep(self.patience / 4).await;
        let count = &self.starving[limit as usize];
        count.fetch_add(1, Relaxed);
        let _starving = Starving(count);
        loop {
            self.close_overdue(limit);
            sleep(self.check_interval()).await;
        }
    }

    fn close_overdue(&self, limit: SharedLimit) {
        let (now, unsent) = (Instant::now(), self.unsent.lock());
        let frames = unsent.frames.values();
        let overdue = frames.take_while(|(since, _)| now >= *since + self.hold_limit());
        let holders = overdue.filter(|(_, to)| to.is_guest || limit == SharedLimit::Whole);
        let closed = holders.filter(|(_, to)| to.hangup.close()).count();
        drop(unsent);
        if closed > 0 {
            tracing::warn!(
                connections = closed,
                "closed connections whose unread responses held memory that other calls need \
                 (api.memory_bytes)"
            );
        }
    }

    /// Watches the response to the request with these extensions.
    pub(super) fn watch(self: &Arc<Self>, request: &Extensions) -> ResponseWatch {
        let recipient = request.get::<Hangup>().map(|hangup| Recipient {
            hangup: hangup.clone(),
            is_guest: request.get().is_none_or(Connection::is_guest),
        });
        ResponseWatch(recipient.map(|recipient| (Arc::clone(self), recipient)))
    }
}

struct Starving<'a>(&'a AtomicUsize);

impl Drop for Starving<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Notes how long the frames of one response stay unsent. The default watches nothing.
#[derive(Default)]
pub struct ResponseWatch(Option<(Arc<Contention>, Recipient)>);

impl ResponseWatch {
    /// Wraps the body of the response.
    pub fn body<B>(self, inner: B) -> WatchedBody<B> {
        WatchedBody { inner, watch: self }
    }

    fn track(&self, bytes: Bytes) -> Bytes {
        let Some((contention, recipient)) = &self.0 else {
            return bytes;
        };
        let entry = (Instant::now(), recipient.clone());
        let mut unsent = contention.unsent.lock();
        let number = unsent.next;
        unsent.next += 1;
        unsent.frames.insert(number, entry);
        drop(unsent);
        Bytes::from_owner(UnsentFrame {
            bytes,
            number,
            contention: Arc::clone(contention),
        })
    }
}

struct UnsentFrame {
    bytes: Bytes,
    number: u64,
    contention: Arc<Contention>,
}

impl AsRef<[u8]> for UnsentFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for UnsentFrame {
    fn drop(&mut self) {
        self.contention.unsent.lock().frames.remove(&self.number);
    }
}

/// A response body under a [`ResponseWatch`].
pub struct WatchedBody<B> {
    inner: B,
    watch: ResponseWatch,
}

impl<B: Body<Data = Bytes> + Unpin> Body for WatchedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = Pin::new(&mut self.inner).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|data| self.watch.track(data)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
