//! HTTP/2 settings of listeners, and those of connections between nodes.

use std::time::Duration;

use tonic::transport::Server;

/// Largest HTTP/2 frame. Peers and Rust clients fill it, which costs least; clients in
/// Go and C++ send 16 KiB whatever we allow.
pub(super) const FRAME_BYTES: u32 = 1 << 20;

/// Largest flow control window of HTTP/2, in bytes (RFC 9113, section 6.9.1).
pub const WINDOW_MAX: u32 = (1 << 31) - 1;

/// Interval of HTTP/2 pings on idle connections, to close those whose other end
/// vanished.
const KEEPALIVE: Duration = Duration::from_secs(20);

/// HTTP/2 settings of a listener.
#[derive(Clone, Copy, Debug)]
pub struct Http2Settings {
    /// Limit of calls on one connection at once.
    pub streams: u32,
    /// Flow control window of one call: the bytes that may wait unread in it.
    pub stream_window: u32,
    /// The same for all calls of a connection together.
    pub connection_window: u32,
    /// Wait for the response to a ping, which queues behind the data already written to the socket.
    pub ping_timeout: Duration,
}

/// Settings of connections between nodes, for both sides.
pub const BETWEEN_NODES: Http2Settings = Http2Settings {
    // Far more than any gateway has under way: an upload that waits here while it holds
    // a place on another owner could wait for one that holds a place here.
    streams: 65_536,
    // What a link of 10 Gbit/s carries in a millisecond. Each client that reads slowly
    // through another node holds as many.
    stream_window: 1 << 20,
    // No limit, or one call that nobody reads would stop the others. Hyper's adaptive
    // window makes both the same.
    connection_window: WINDOW_MAX,
    ping_timeout: Duration::from_secs(10),
};

impl Http2Settings {
    /// A server with these settings. Set `TCP_NODELAY` on the sockets that it is given.
    #[must_use]
    pub fn server(self) -> Server {
        Server::builder()
            .initial_stream_window_size(self.stream_window)
            .initial_connection_window_size(self.connection_window)
            .max_concurrent_streams(self.streams)
            // A client may give up all its calls at once, as Pants does when a local run is
            // quicker. By default 20 of them that have not begun end the connection.
            .http2_max_pending_accept_reset_streams(Some(self.streams as usize))
            .max_frame_size(FRAME_BYTES)
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(self.ping_timeout))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
        time::timeout,
    };
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::service::Routes;

    use super::*;

    const SETTINGS: u8 = 4;
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const PING: u8 = 6;
    const GO_AWAY: u8 = 7;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = payload.len() as u8;
        let head = [&[0, 0, length, kind, flags], &stream.to_be_bytes()[..]].concat();
        [&head, payload].concat()
    }

    /// The calls are in one segment with their ends, so that none has begun when it ends.
    #[tokio::test]
    async fn calls_that_are_given_up_do_not_end_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = BETWEEN_NODES
            .server()
            .add_routes(Routes::default())
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);

        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend(frame(SETTINGS, 0, 0, &[]));
        for call in 0..500 {
            // POST http /
            bytes.extend(frame(HEADERS, 4, 2 * call + 1, &[0x83, 0x86, 0x84]));
            bytes.extend(frame(RESET, 0, 2 * call + 1, &8_u32.to_be_bytes()));
        }
        bytes.extend(frame(PING, 0, 0, &[7; 8]));
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(&bytes).await.unwrap();

        let answer = async {
            loop {
                let mut head = [0; 9];
                socket.read_exact(&mut head).await.unwrap();
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                let mut payload = vec![0; length as usize];
                socket.read_exact(&mut payload).await.unwrap();
                if matches!(head[3], PING | GO_AWAY) {
                    return head[3];
                }
            }
        };
        let answer = timeout(Duration::from_secs(10), answer).await.unwrap();
        assert_eq!(answer, PING, "the connection ends with {GO_AWAY}");
    }
}
