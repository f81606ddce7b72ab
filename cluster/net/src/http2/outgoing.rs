//! Outgoing request and response bodies.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use futures::{FutureExt, task::AtomicWaker};
use h2::{Reason, SendStream};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use tokio::time::timeout;
use tonic::{Status, body::Body};

use super::ClientLink;

/// Maximum size of a data frame for which the body is polled again, so that the frame can also
/// carry the end-of-stream flag.
const SMALL_BYTES: usize = 32 << 10;

/// Number of progress checks within one stall timeout.
const PROGRESS_CHECKS: u32 = 4;

type Next = Option<Result<Frame<Bytes>, Status>>;

/// The payload of a data frame. It notifies the sending task once all queued data has been written.
pub(super) struct Data {
    bytes: Bytes,
    queue: Option<Arc<Queue>>,
}

/// Counts the bytes of a stream that are buffered in `h2`, which may be unable to write them.
#[derive(Default)]
struct Queue {
    bytes: AtomicUsize,
    sender: AtomicWaker,
}

/// Sends a body as fast as the receiver accepts it, in frames of at most `frame_bytes`. Returns
/// early if the stream is reset, and resets the stream if the receiver stalls.
pub(super) async fn send(
    body: Body,
    mut stream: SendStream<Data>,
    frame_bytes: usize,
    link: Option<&ClientLink>,
) -> Result<(), h2::Error> {
    let sent = send_frames(body, &mut stream, frame_bytes, link).await;
    if let Err(Stop::Failed(cause)) = &sent {
        tracing::debug!(cause, "cannot send a body; resetting the stream");
        stream.send_reset(Reason::INTERNAL_ERROR);
    }
    match sent {
        Err(Stop::Closed(error)) => Err(error),
        Ok(()) | Err(Stop::Failed(_)) => Ok(()),
    }
}

enum Stop {
    Closed(h2::Error),
    Failed(String),
}

impl From<h2::Error> for Stop {
    fn from(error: h2::Error) -> Self {
        Self::Closed(error)
    }
}

async fn send_frames(
    mut body: Body,
    stream: &mut SendStream<Data>,
    frame_bytes: usize,
    link: Option<&ClientLink>,
) -> Result<(), Stop> {
    let mut peeked = None;
    let mut queue = None;
    loop {
        let next = match peeked.take() {
            Some(next) => next,
            None => poll_fn(|context| poll_next(context, &mut body, stream)).await?,
        };
        let mut data = match next.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(last))) => {
                break stream.send_trailers(last.into_trailers().unwrap_or_default())?;
            }
            Some(Err(status)) => return Err(Stop::Failed(status.to_string())),
            None => break stream.send_data(Data::new(Bytes::new(), None), true)?,
        };
        if !data.is_empty() {
            // Backpressure. `h2` then buffers the data, whatever its capacity.
            stream.reserve_capacity(data.len());
            let capacity = poll_fn(|context| poll_capacity(context, stream));
            unless_stalled(capacity, queue.as_deref(), link).await??;
            if link.is_some() && stream.capacity() < data.len() {
                queue.get_or_insert_with(Arc::<Queue>::default);
            }
        }
        let mut is_last = body.is_end_stream();
        if !is_last && data.len() <= SMALL_BYTES {
            peeked = body.frame().now_or_never();
            is_last = matches!(peeked, Some(None));
        }
        while data.len() > frame_bytes {
            stream.send_data(Data::new(data.split_to(frame_bytes), queue.clone()), false)?;
        }
        stream.send_data(Data::new(data, queue.clone()), is_last)?;
        if is_last {
            break;
        }
    }
    match queue {
        Some(queue) => unless_stalled(queue.emptied(), Some(&queue), link).await,
        None => Ok(()),
    }
}

/// Awaits `wait`, but fails if neither this stream nor the socket makes progress for the stall
/// timeout. A completely blocked socket has its own timeout.
async fn unless_stalled<T>(
    wait: impl Future<Output = T>,
    queue: Option<&Queue>,
    link: Option<&ClientLink>,
) -> Result<T, Stop> {
    let Some((stall, socket)) = link.and_then(|link| Some((link.stall?, &link.socket))) else {
        return Ok(wait.await);
    };
    let mut wait = pin!(wait);
    if let Poll::Ready(done) = futures::poll!(wait.as_mut()) {
        return Ok(done);
    }
    let progress = || {
        (
            queue.map(|queue| queue.bytes.load(SeqCst)),
            socket.resumptions(),
        )
    };
    let mut stalled_checks = 0;
    while stalled_checks < PROGRESS_CHECKS {
        let before = progress();
        match timeout(stall / PROGRESS_CHECKS, wait.as_mut()).await {
            Ok(done) => return Ok(done),
            Err(_) if progress() == before => stalled_checks += 1,
            Err(_) => stalled_checks = 0,
        }
    }
    Err(Stop::Failed(
        "the client has stopped reading (api.stall_seconds)".into(),
    ))
}

fn poll_next(
    context: &mut Context<'_>,
    body: &mut Body,
    stream: &mut SendStream<Data>,
) -> Poll<Result<Next, h2::Error>> {
    match Pin::new(body).poll_frame(context) {
        Poll::Ready(next) => Poll::Ready(Ok(next)),
        Poll::Pending => Poll::Ready(Err(ready!(stream.poll_reset(context))?.into())),
    }
}

fn poll_capacity(
    context: &mut Context<'_>,
    stream: &mut SendStream<Data>,
) -> Poll<Result<(), h2::Error>> {
    while stream.capacity() == 0 {
        ready!(stream.poll_capacity(context)).ok_or(Reason::CANCEL)??;
    }
    Poll::Ready(Ok(()))
}

impl Queue {
    async fn emptied(&self) {
        poll_fn(|context| {
            self.sender.register(context.waker());
            match self.bytes.load(SeqCst) {
                0 => Poll::Ready(()),
                _ => Poll::Pending,
            }
        })
        .await;
    }
}

impl Data {
    fn new(bytes: Bytes, queue: Option<Arc<Queue>>) -> Self {
        if let Some(queue) = &queue {
            queue.bytes.fetch_add(bytes.len(), SeqCst);
        }
        Self { bytes, queue }
    }

    fn dequeue(&self, count: usize) {
        if let Some(queue) = &self.queue
            && queue.bytes.fetch_sub(count, SeqCst) == count
        {
            queue.sender.wake();
        }
    }
}

impl Buf for Data {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.dequeue(count);
    }
}

impl Drop for Data {
    fn drop(&mut self) {
        self.dequeue(self.bytes.len());
    }
}
