//! Answers for clients that speak plain text to a port with TLS, each in its own protocol.

use std::time::Duration;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

const ADVICE: &str = "This port speaks TLS: use https:// or grpcs://, not http:// or grpc://.";

/// First bytes of an HTTP/2 connection, with which no request of HTTP/1.1 begins (RFC 9113,
/// section 3.4).
pub(super) const HTTP2_PREFACE: &[u8] = b"PRI ";

/// Time for the client to read the answer. If the connection were closed with bytes of
/// the client unread, the answer would be lost.
const FAREWELL: Duration = Duration::from_secs(1);

/// Answers a client that has sent something, and waits until it has read that.
pub(super) async fn answer(mut stream: TcpStream) {
    let mut first = [0; HTTP2_PREFACE.len()];
    let answering = async {
        let length = stream.peek(&mut first).await?;
        let response = match first[..length] == HTTP2_PREFACE[..length] {
            true => go_away(),
            false => bad_request(),
        };
        stream.write_all(&response).await?;
        stream.shutdown().await?;
        while stream.read(&mut [0; 1024]).await? > 0 {}
        std::io::Result::Ok(())
    };
    // Whoever does not listen has the log of this node.
    let _ = timeout(FAREWELL, answering).await;
}

fn bad_request() -> Vec<u8> {
    let length = ADVICE.len() + 1;
    format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\n\
         connection: close\r\n\r\n{ADVICE}\n"
    )
    .into_bytes()
}

/// Empty SETTINGS, then GOAWAY with the advice as debug data, which gRPC clients print.
fn go_away() -> Vec<u8> {
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const INADEQUATE_SECURITY: u32 = 0xc;
    const LAST_STREAM: u32 = 0;
    let frame = |kind, payload: &[u8]| {
        // Length of the payload, kind, flags, stream 0.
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

    async fn answer_to(request: &[u8]) -> Vec<u8> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        client.write_all(request).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        let reading = async {
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).await.unwrap();
            drop(client);
            answer
        };
        let ((), answer) = tokio::join!(super::answer(server), reading);
        answer
    }

    #[tokio::test]
    async fn a_client_is_answered_in_its_protocol() {
        let response = answer_to(b"GET / HTTP/1.1\r\nhost: weir\r\n\r\n").await;
        let text = String::from_utf8(response).unwrap();
        assert!(text.starts_with("HTTP/1.1 400 ") && text.contains(ADVICE));

        let response = answer_to(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        assert_eq!(response[..9], [0, 0, 0, 4, 0, 0, 0, 0, 0], "SETTINGS");
        assert_eq!(response[12], 7, "GOAWAY");
        assert!(response.ends_with(ADVICE.as_bytes()));
    }
}
