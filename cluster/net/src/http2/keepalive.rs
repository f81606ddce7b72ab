//! Pings, which detect that the other end has vanished, and measure the round-trip time.

use std::{pin::Pin, sync::atomic::Ordering::Relaxed, task::Context, time::Duration};

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

use super::{Http2Settings, receiving::Receiving};

/// The error of a connection whose other end has vanished.
#[derive(Debug, thiserror::Error)]
#[error("no response to a ping within {0:?}")]
pub(super) struct Silent(Duration);

pub(super) struct Keepalive {
    pings: PingPong,
    /// Time of the ping that awaits its response.
    sent: Option<Instant>,
    /// Ends when the next ping is due, or the response to the last.
    timer: Pin<Box<Sleep>>,
    is_due: bool,
    interval: Duration,
    timeout: Duration,
}

impl Keepalive {
    /// Pings at once, so that the round-trip time is known before it is needed.
    pub(super) fn new(settings: &Http2Settings, pings: Option<PingPong>) -> Self {
        Self {
            pings: pings.expect("a new connection has its pings"),
            sent: None,
            timer: Box::pin(sleep(settings.ping_interval)),
            is_due: true,
            interval: settings.ping_interval,
            timeout: settings.ping_timeout,
        }
    }

    /// Call it each time after polling the connection.
    pub(super) fn poll(
        &mut self,
        context: &mut Context<'_>,
        receiving: &Receiving,
    ) -> Result<(), Silent> {
        loop {
            if let Some(sent) = self.sent
                && self.pings.poll_pong(context).is_ready()
            {
                receiving.record_round_trip(sent.elapsed());
                self.sent = None;
                self.timer.as_mut().reset(Instant::now() + self.interval);
            }
            if !std::mem::take(&mut self.is_due) && self.timer.as_mut().poll(context).is_pending() {
                return Ok(());
            }
            // The response may be queued behind data, which prove as much, or which this end is not
            // reading at the moment.
            let is_heard = receiving.is_heard.swap(false, Relaxed);
            if self.sent.is_none() {
                // It fails only on a connection that has ended.
                let _ = self.pings.send_ping(Ping::opaque());
                self.sent = Some(Instant::now());
            } else if !is_heard && receiving.may_read.load(Relaxed) > 0 {
                return Err(Silent(self.timeout));
            }
            self.timer.as_mut().reset(Instant::now() + self.timeout);
        }
    }
}
