//! Keepalive pings, which detect a dead remote end and measure the round-trip time.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::Context,
    time::Duration,
};

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

use super::{Http2Settings, LinkSpeed, receiving::Receiving};

/// Error for a connection whose remote end did not respond to a ping in time.
#[derive(Debug, thiserror::Error)]
#[error("no response to a ping within {0:?}")]
pub(super) struct PingTimeout(Duration);

pub(super) struct Keepalive {
    pings: PingPong,
    /// Send time of the outstanding ping, if any.
    sent: Option<Instant>,
    /// Fires when the next ping is due, or when the outstanding ping times out.
    timer: Pin<Box<Sleep>>,
    is_due: bool,
    interval: Duration,
    timeout: Duration,
    speed: Option<Arc<LinkSpeed>>,
}

impl Keepalive {
    /// Creates the keepalive state. The first ping is sent immediately, so that the round-trip time
    /// is known before it is needed.
    pub(super) fn new(settings: &Http2Settings, pings: Option<PingPong>) -> Self {
        Self {
            pings: pings.expect("a new connection has its pings"),
            sent: None,
            timer: Box::pin(sleep(settings.ping_interval)),
            is_due: true,
            interval: settings.ping_interval,
            timeout: settings.ping_timeout,
            speed: None,
        }
    }

    /// Reports round trips to `speed`, and pings without a pause until that knows the distance.
    pub(super) fn measuring(self, speed: Option<Arc<LinkSpeed>>) -> Self {
        Self { speed, ..self }
    }

    /// Sends pings when they are due, and fails if one times out. Must be called after every poll
    /// of the connection.
    pub(super) fn poll(
        &mut self,
        context: &mut Context<'_>,
        receiving: &Receiving,
    ) -> Result<(), PingTimeout> {
        loop {
            if let Some(sent) = self.sent
                && self.pings.poll_pong(context).is_ready()
            {
                receiving.record_round_trip(sent.elapsed());
                if let Some(speed) = &self.speed {
                    speed.record_ping(sent.elapsed());
                    self.is_due = speed.needs_ping();
                }
                self.sent = None;
                self.timer.as_mut().reset(Instant::now() + self.interval);
            }
            if !std::mem::take(&mut self.is_due) && self.timer.as_mut().poll(context).is_pending() {
                return Ok(());
            }
            // The ping response may be queued behind data. Received data also proves that the
            // remote end is alive, and there is no timeout while this end has paused reading.
            let has_received_frame = receiving.has_received_frame.swap(false, Relaxed);
            if self.sent.is_none() {
                // This fails only if the connection has ended.
                let _ = self.pings.send_ping(Ping::opaque());
                self.sent = Some(Instant::now());
            } else if !has_received_frame && receiving.read_allowance.load(Relaxed) > 0 {
                return Err(PingTimeout(self.timeout));
            }
            self.timer.as_mut().reset(Instant::now() + self.timeout);
        }
    }
}
