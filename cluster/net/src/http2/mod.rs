//! HTTP/2 connections, of clients and between nodes, directly on the `h2` crate (docs/adr/0030).
//!
//! ```text
//!   TCP ─ ReadAhead ─ TLS ─ BatchedWrites ─ h2 ─┬─ server: a task for each request
//!                                               ├─ client
//!                                               └─ Keepalive, Tuner of the window
//! ```
//!
//! `h2` implements the protocol. This module decides how much a sender may send ahead (`window`),
//! how much of that may wait (`unread`), and turns many small reads and writes into few system calls.

mod batched_writes;
mod client;
mod client_link;
mod incoming;
mod keepalive;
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

#[doc(hidden)]
pub use self::{
    client::Client,
    client_link::{ClientLink, SocketProgress},
    prefixes::prefixes_apart,
    server::serve_client,
    socket::prepare_for_client,
};
pub use self::{
    server::serve,
    socket::{ReadAhead, TLS_BUFFER_BYTES, prepare},
    window::{WIDEST_WINDOW, WindowBudget},
};

/// Largest HTTP/2 frame. Peers and Rust clients fill it, which costs least; clients in
/// Go and C++ send 16 KiB whatever we allow.
const FRAME_BYTES: u32 = 1 << 20;

/// Limit of the headers of a request or response.
const HEADER_BYTES: u32 = 16 << 10;

/// Largest flow control window of HTTP/2, in bytes (RFC 9113, section 6.9.1).
pub const WINDOW_MAX: u32 = (1 << 31) - 1;

/// Settings of one end of a connection.
#[derive(Clone, Debug)]
pub struct Http2Settings {
    /// Limit of concurrent requests.
    pub streams: u32,
    /// Initial and least flow control window of a stream: the bytes that may wait unread in it.
    pub stream_window: u32,
    /// Memory for wider windows. Without it, the window is fixed.
    pub budget: Option<WindowBudget>,
    /// Interval of pings, which detect a vanished peer and measure the round-trip time.
    pub ping_interval: Duration,
    /// Time for which the other end may be silent after a ping.
    pub ping_timeout: Duration,
}

/// Settings of the peer port.
pub const BETWEEN_NODES: Http2Settings = Http2Settings {
    // Far more than any gateway has under way: an upload that waits here while it holds
    // a place on another owner could wait for one that holds a place here.
    streams: 65_536,
    // What a link of 10 Gbit/s carries in a millisecond. Each client that reads slowly
    // through another node holds as many.
    stream_window: 1 << 20,
    budget: None,
    ping_interval: Duration::from_secs(20),
    ping_timeout: Duration::from_secs(10),
};

impl Http2Settings {
    #[doc(hidden)]
    #[deprecated = "use `serve`"]
    #[must_use]
    pub fn server(self) -> tonic::transport::Server {
        tonic::transport::Server::builder()
            .initial_stream_window_size(self.stream_window)
            .initial_connection_window_size(WINDOW_MAX)
            .max_concurrent_streams(self.streams)
            .http2_keepalive_interval(Some(self.ping_interval))
            .http2_keepalive_timeout(Some(self.ping_timeout))
    }

    /// The window of the connection holds those of all its streams. With less, requests that wait
    /// would hold back the bytes of the requests for which they wait.
    #[must_use]
    pub fn connection_window(&self) -> u32 {
        let all = self.streams.saturating_mul(self.stream_window);
        all.min(WINDOW_MAX)
    }
}
