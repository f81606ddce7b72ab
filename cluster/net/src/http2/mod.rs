//! HTTP/2 connections, of clients and between nodes, directly on the `h2` crate
//! (docs/design/clients.md#flow-control).
//!
//! ```text
//!   TCP ─ ReadAhead ─ TLS ─ BatchedWrites ─ h2 ─┬─ server: a task for each request
//!                                               ├─ client
//!                                               └─ Keepalive, Tuner of the window
//! ```
//!
//! `h2` implements the protocol. This module sizes the flow control windows (`window`), limits how
//! much received data may remain unread (`unread`), and combines many small reads and writes into
//! few system calls.

mod batched_writes;
mod client;
mod client_link;
mod incoming;
mod keepalive;
mod link_speed;
mod outgoing;
mod prefixes;
mod receiving;
mod server;
mod socket;
#[cfg(test)]
pub(crate) mod tests;
mod tuner;
mod unread;
mod window;

use std::time::Duration;

pub use self::{
    client::Client,
    client_link::{ClientLink, SocketProgress},
    link_speed::LinkSpeed,
    prefixes::prefixes_apart,
    server::serve_client,
    socket::prepare_for_client,
};
pub use self::{
    server::serve,
    socket::{ReadAhead, TLS_BUFFER_BYTES, prepare},
    window::{WIDEST_WINDOW, WindowBudget},
};

/// Maximum HTTP/2 frame size. Peers and Rust clients send frames of this size, which is most
/// efficient. Go and C++ clients send 16 KiB regardless of the limit.
const FRAME_BYTES: u32 = 1 << 20;

/// Maximum total size of the headers of a request or response.
const HEADER_BYTES: u32 = 16 << 10;

/// Largest flow control window of HTTP/2, in bytes (RFC 9113, section 6.9.1).
pub const WINDOW_MAX: u32 = (1 << 31) - 1;

/// The settings of one end of an HTTP/2 connection.
#[derive(Clone, Debug)]
pub struct Http2Settings {
    /// Maximum number of concurrent requests.
    pub streams: u32,
    /// Initial and minimum flow control window of a stream, which is the number of unread bytes
    /// that it may hold.
    pub stream_window: u32,
    /// Memory budget for enlarging windows. If `None`, the window size is fixed.
    pub budget: Option<WindowBudget>,
    /// Interval between pings, which detect a dead peer and measure the round-trip time.
    pub ping_interval: Duration,
    /// Time to wait for any data from the remote end after sending a ping.
    pub ping_timeout: Duration,
}

/// The HTTP/2 settings for connections between nodes.
pub const BETWEEN_NODES: Http2Settings = Http2Settings {
    // This is far more than any gateway has in progress. A tight limit could deadlock: an upload
    // that holds a stream on another owner could wait here for an upload that is waiting there.
    streams: 65_536,
    // A 10 Gbit/s link carries this much in a millisecond. Each client that reads slowly through
    // another node holds this much memory.
    stream_window: 1 << 20,
    budget: None,
    ping_interval: Duration::from_secs(20),
    ping_timeout: Duration::from_secs(10),
};

impl Http2Settings {
    /// Returns the connection-level window, which covers the windows of all streams. With a smaller
    /// window, blocked requests could hold back the data of the requests that they are waiting for.
    #[must_use]
    pub fn connection_window(&self) -> u32 {
        let all = self.streams.saturating_mul(self.stream_window);
        all.min(WINDOW_MAX)
    }
}
