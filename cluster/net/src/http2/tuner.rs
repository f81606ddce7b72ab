//! Applies the rules of [`super::window`] to a connection.

use std::{pin::Pin, sync::atomic::Ordering::Relaxed, task::Context, time::Duration};

use h2::FlowControl;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, Sleep, sleep},
};

use super::{Http2Settings, WINDOW_MAX, outgoing::Data, receiving::Receiving, window::Reservation};

/// Interval at which a connection with an enlarged window returns the memory that it no longer
/// needs.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// Time after which a window that no stream has needed is halved.
const DEMAND_HALF_LIFE: Duration = Duration::from_secs(1);

/// The window operations that `h2`'s client and server connections have in common.
pub(super) trait WindowControl {
    /// Sets the window of all streams. Fails if the remote end has not yet acknowledged the
    /// previous change.
    fn set_stream_window(&mut self, bytes: u32) -> Result<(), h2::Error>;
    fn set_connection_window(&mut self, bytes: u32);
}

impl<T: AsyncRead + AsyncWrite + Unpin> WindowControl for h2::server::Connection<T, Data> {
    fn set_stream_window(&mut self, bytes: u32) -> Result<(), h2::Error> {
        self.set_initial_window_size(bytes)
    }

    fn set_connection_window(&mut self, bytes: u32) {
        self.set_target_window_size(bytes);
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> WindowControl for h2::client::Connection<T, Data> {
    fn set_stream_window(&mut self, bytes: u32) -> Result<(), h2::Error> {
        self.set_initial_window_size(bytes)
    }

    fn set_connection_window(&mut self, bytes: u32) {
        self.set_target_window_size(bytes);
    }
}

pub(super) struct Tuner {
    reservation: Reservation,
    /// The connection-level window, excluding any reserved memory.
    connection_window: u32,
    /// The largest recently requested window, and the time of that request.
    wanted: (u32, Instant),
    /// `false` from the time the window shrinks until the next review, so that the window does not
    /// oscillate.
    may_widen: bool,
    /// `true` while waiting for the acknowledgement of a smaller window, at most until the next
    /// review.
    is_narrowing: bool,
    /// Timer for the next periodic review. `None` while the window is at its minimum and no memory
    /// is reserved.
    review: Option<Pin<Box<Sleep>>>,
}

impl Tuner {
    /// Creates a window tuner, or returns `None` if the settings specify a fixed window.
    pub(super) fn new(settings: &Http2Settings) -> Option<Self> {
        Some(Self {
            reservation: Reservation::new(settings.budget.as_ref()?, settings.stream_window),
            connection_window: settings.connection_window(),
            wanted: (0, Instant::now()),
            may_widen: true,
            is_narrowing: false,
            review: None,
        })
    }

    /// Adjusts the window if needed. Must be called after every poll of the connection. Returns
    /// `true` if the connection must be polled again to send the new window.
    pub(super) fn poll(
        &mut self,
        context: &mut Context<'_>,
        receiving: &Receiving,
        connection: &mut dyn WindowControl,
    ) -> bool {
        receiving.task.register(context.waker());
        let review = self.review.as_mut();
        let is_review = review.is_some_and(|timer| timer.as_mut().poll(context).is_ready());
        if is_review || (self.is_narrowing && is_applied(receiving)) {
            self.is_narrowing = false;
            announce_windows(receiving);
        }
        if !receiving.is_changed.swap(false, Relaxed) && !is_review {
            return false;
        }
        self.may_widen |= is_review;
        let is_sent = self.adjust(receiving, connection);
        if is_review {
            self.reservation.shrink_to(self.needed_bytes(receiving));
            self.review = None;
        }
        let extra = self.reservation.bytes().min(WINDOW_MAX.into()) as u32;
        connection.set_connection_window((self.connection_window + extra).min(WINDOW_MAX));
        let is_idle = extra == 0 && self.wanted.0 <= receiving.min_window;
        if self.review.is_none() && !is_idle {
            let timer = self.review.insert(Box::pin(sleep(REVIEW_INTERVAL)));
            let _ = timer.as_mut().poll(context);
        }
        is_sent
    }

    /// Resizes the stream window to match demand. Returns `true` if the window changed.
    fn adjust(&mut self, receiving: &Receiving, connection: &mut dyn WindowControl) -> bool {
        let now = Instant::now();
        let window = receiving.window();
        let demand = receiving.demand.swap(0, Relaxed);
        if demand >= self.wanted.0 || now >= self.wanted.1 + DEMAND_HALF_LIFE {
            self.wanted = (demand.max(self.wanted.0 / 2), now);
        }
        let wanted = if self.may_widen {
            self.wanted.0
        } else {
            self.wanted.0.min(window)
        };
        let streams = receiving.bodies.lock().len();
        let granted = self.reservation.grant(wanted, streams);
        if granted == window {
            return false;
        }
        if connection.set_stream_window(granted).is_err() {
            // The acknowledgement of the previous change wakes the task.
            receiving.is_changed.store(true, Relaxed);
            return false;
        }
        receiving.window.store(granted, Relaxed);
        if granted < window {
            (self.may_widen, self.is_narrowing) = (false, true);
        }
        true
    }

    /// Returns the memory that the streams may hold beyond the minimum window. A stalled stream may
    /// still hold data from an earlier, larger window.
    fn needed_bytes(&self, receiving: &Receiving) -> u64 {
        let window = receiving.window();
        let min_window = receiving.min_window;
        let bodies = receiving.bodies.lock();
        let held = bodies.values().map(|body| {
            let open = body.available_capacity().max(0) as u64;
            (open + body.used_capacity() as u64).max(window.into()) - u64::from(min_window)
        });
        held.sum::<u64>().max((window - min_window).into())
    }
}

/// Returns `true` if the newest stream has the current window size. This is only a hint, because a
/// stream that has ended no longer sees changes.
fn is_applied(receiving: &Receiving) -> bool {
    let window = |body: &FlowControl| body.available_capacity() + body.used_capacity() as isize;
    let newest = receiving.bodies.lock().values().next_back().map(window);
    newest == Some(receiving.window() as isize)
}

/// Makes `h2` send pending window updates. Shrinking the window can leave a stream with no capacity
/// although its reader has consumed everything. `h2` sends updates only when capacity is released,
/// so this releases zero bytes on each stream.
fn announce_windows(receiving: &Receiving) {
    for body in receiving.bodies.lock().values_mut() {
        let _ = body.release_capacity(0);
    }
}
