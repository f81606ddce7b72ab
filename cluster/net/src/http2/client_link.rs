//! The limits of a client connection: the size of its buffers, and how long the client may stop
//! reading a response.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::time::{Instant, Sleep, sleep};

use super::{LinkSpeed, WindowBudget};

/// Size of each buffer of a lean (low-memory) connection. It equals one TLS record, and the
/// smallest frame size limit that HTTP/2 allows.
const LEAN_BYTES: usize = 16 << 10;

/// The limits of one client connection, and the write progress of its socket. Clones share the
/// progress.
#[derive(Clone, Debug, Default)]
pub struct ClientLink {
    /// Time after which a write that makes no progress fails, or `None` for no timeout.
    pub stall: Option<Duration>,
    /// `true` if the connection uses small buffers, which saves memory at the cost of throughput.
    pub is_lean: bool,
    /// Memory budget for received bytes that no request has read yet, or `None` for no limit.
    pub unread: Option<WindowBudget>,
    pub socket: Arc<SocketProgress>,
}

/// Tracks whether writes to a socket are blocked by the remote end.
#[derive(Debug, Default)]
pub struct SocketProgress {
    is_blocked: AtomicBool,
    /// Number of times the socket accepted bytes again after being blocked.
    resumptions: AtomicU64,
    /// The speed of the connection, or `None` if it is not measured.
    pub speed: Option<Arc<LinkSpeed>>,
}

impl ClientLink {
    /// Returns the buffer size to use: `full` normally, or a small fixed size on a lean connection.
    #[must_use]
    pub fn buffer_bytes(&self, full: usize) -> usize {
        if self.is_lean { LEAN_BYTES } else { full }
    }
}

impl SocketProgress {
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Relaxed)
    }

    pub(super) fn resumptions(&self) -> u64 {
        self.resumptions.load(Relaxed)
    }
}

/// Records the progress of a socket, and fails a write that is blocked for too long.
pub(super) struct WriteWatch {
    pub(super) link: ClientLink,
    deadline: Option<Pin<Box<Sleep>>>,
    blocked_since: Option<Instant>,
}

impl WriteWatch {
    pub(super) fn new(link: ClientLink) -> Self {
        Self {
            link,
            deadline: None,
            blocked_since: None,
        }
    }

    pub(super) fn watch(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let socket = &self.link.socket;
        if let Poll::Ready(result) = &written {
            let blocked = self.blocked_since.take().map(|since| since.elapsed());
            if let (Some(speed), Ok(bytes)) = (&socket.speed, result) {
                speed.record_write(*bytes, blocked.unwrap_or_default());
            }
            if socket.is_blocked() {
                socket.is_blocked.store(false, Relaxed);
                socket.resumptions.fetch_add(1, Relaxed);
                self.deadline = None;
            }
            return written;
        }
        socket.is_blocked.store(true, Relaxed);
        self.blocked_since.get_or_insert_with(Instant::now);
        let Some(stall) = self.link.stall else {
            return Poll::Pending;
        };
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(stall)));
        ready!(deadline.as_mut().poll(context));
        let message = "the client has stopped reading (api.stall_seconds)";
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)))
    }
}
