//! Responses for clients that send plaintext to a TLS port, each in the client's own protocol.

use std::time::Duration;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

const ADVICE: &str = "This port speaks TLS: use https:// or grpcs://, not http:// or grpc://.";

/// The first bytes of an HTTP/2 connection, with which no HTTP/1.1 request begins (RFC 9113,
/// section 3.4).
pub(super) const HTTP2_PREFACE: &[u8] = b"PRI ";

/// The time that the client gets to read the response. Closing the connection while the client's
/// bytes are unread would discard the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends an error response to a plaintext client, and waits until the client has closed the
/// connection.
pub(super) async fn respond(mut stream: TcpStream) {
    let mut first = [0; HTTP2_PREFACE.len()];
    let responding = async {
        let length = stream.peek(&mut first).await?;
        let response = if first[..length] == HTTP2_PREFACE[..length] {
            go_away()
        } else {
            bad_request()
        };
        stream.write_all(&response).await?;
        stream.shutdown().await?;
        while stream.read(&mut [0; 1024]).await? > 0 {}
        std::io::Result::Ok(())
    };
    // If the client does not read the response, the reason is still in this node's log.
    let _ = timeout(LINGER_TIMEOUT, responding).await;
}

fn bad_request() -> Vec<u8> {
    let length = ADVICE.len() + 1;
    format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\n\
         connection: close\r\n\r\n{ADVICE}\n"
    )
    .into_bytes()
}

/// Returns an empty SETTINGS frame, followed by GOAWAY with the advice as debug data, which gRPC
/// clients print.
fn go_away() -> Vec<u8> {
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const INADEQUATE_SECURITY: u32 = 0xc;
    const LAST_STREAM: u32 = 0;
    let frame = |kind, payload: &[u8]| {
        // The frame header: payload length, type, flags and stream 0.
        let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
        [&length[..], &[kind, 0, 0, 0, 0, 0], payload].concat()
    };
    let words = [LAST_STREAM, INADEQUATE_SECURITY].map(u32::to_be_bytes);
    let payload = [words.as_flattened(), ADVICE.as_bytes()].concat();
    [frame(SETTINGS, &[]), frame(GOAWAY, &payload)].concat()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    async fn response_to(request: &[u8]) -> Vec<u8> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        client.write_all(request).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        let reading = async {
            let mut response = Vec::new();
            client.read_to_end(&mut response).await.unwrap();
            drop(client);
            response
        };
        let ((), response) = tokio::join!(super::respond(server), reading);
        response
    }

    #[tokio::test]
    async fn a_client_is_answered_in_its_protocol() {
        let response = response_to(b"GET / HTTP/1.1\r\nhost: weir\r\n\r\n").await;
        let text = String::from_utf8(response).unwrap();
        assert!(text.starts_with("HTTP/1.1 400 ") && text.contains(ADVICE));

        let response = response_to(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        assert_eq!(response[..9], [0, 0, 0, 4, 0, 0, 0, 0, 0], "SETTINGS");
        assert_eq!(response[12], 7, "GOAWAY");
        assert!(response.ends_with(ADVICE.as_bytes()));
    }
}
