//! Protects: nothing of an HTTP upload is stored unless its request has ended.

use bytes::Bytes;
use http::Request;
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use weir_core::{BlobHash, Digest};
use weir_proto::reapi::ActionResult;

use crate::support::{Server, sample};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_HEADERS: u8 = 4;

/// The ways in which a request can stop before its end.
#[derive(Clone, Copy, Debug)]
enum Interruption {
    Reset { code: u32 },
    Http2Close,
    Http1Close,
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
    [&length[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes a header as an HPACK literal.
fn header((name, value): (&str, &str)) -> Vec<u8> {
    let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    [vec![0], text(name), text(value)].concat()
}

/// Sends a PUT that stops after these bytes, and waits until the server has closed the connection.
async fn interrupt(
    server: &Server,
    path: &str,
    length: Option<usize>,
    sent: &[u8],
    how: Interruption,
) {
    let length = length.map(|length| length.to_string());
    let start = match (how, &length) {
        (Interruption::Http1Close, Some(length)) => {
            let head = format!("PUT {path} HTTP/1.1\r\ncontent-length: {length}\r\n\r\n");
            [head.as_bytes(), sent].concat()
        }
        (Interruption::Http1Close, None) => {
            let size = sent.len();
            let head =
                format!("PUT {path} HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n{size:x}\r\n");
            [head.as_bytes(), sent, b"\r\n"].concat()
        }
        _ => {
            let headers = [(":method", "PUT"), (":scheme", "http"), (":path", path)];
            let length = length.as_deref().map(|length| ("content-length", length));
            let headers: Vec<_> = headers.into_iter().chain(length).flat_map(header).collect();
            let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
            let settings = frame(SETTINGS, 0, 0, &[]);
            let headers = frame(HEADERS, END_HEADERS, 1, &headers);
            [preface, settings, headers, frame(DATA, 0, 1, sent)].concat()
        }
    };
    let address = server.endpoint.uri().authority().unwrap().as_str();
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&start).await.unwrap();
    // The server has one thread, so it reads those bytes before it responds to this.
    server.http(Request::get("/status"), "").await;
    if let Interruption::Reset { code } = how {
        let reset = frame(RST_STREAM, 0, 1, &code.to_be_bytes());
        stream.write_all(&reset).await.unwrap();
        server.http(Request::get("/status"), "").await;
    }
    // Both fail if the server has rejected the request and closed the connection.
    let _ = stream.shutdown().await;
    let _ = stream.read_to_end(&mut Vec::new()).await;
}

#[tokio::test]
async fn an_interrupted_upload_neither_replaces_nor_creates_an_entry() {
    let server = Server::start().await;
    let hash = |bytes: &Bytes| BlobHash::from(Digest::of(bytes));
    let good = sample(1, 10_000);
    let other = sample(2, 10_000);
    let result = |exit_code| {
        let result = ActionResult {
            exit_code,
            ..ActionResult::default()
        };
        Bytes::from(result.encode_to_vec())
    };
    // The bytes that are sent would be a valid entry by themselves.
    for (path, stored, sent) in [
        ("/kv/test/key".to_owned(), Some(good.clone()), other.clone()),
        ("/kv/test/new".to_owned(), None, other.clone()),
        (
            "/kv/test/v8/artifacts/0a1b".to_owned(),
            Some(good.clone()),
            other.clone(),
        ),
        (format!("/ac/{}", hash(&good)), Some(result(0)), result(1)),
        (format!("/cas/{}", hash(&other)), None, other.clone()),
    ] {
        if let Some(stored) = stored {
            let response = server.http(Request::put(&path), stored).await;
            assert!(response.status().is_success(), "{path}: {response:?}");
        }
        let before = server.http(Request::get(&path), "").await;
        for how in [
            Interruption::Reset { code: 0 },
            Interruption::Reset { code: 8 },
            Interruption::Http2Close,
            Interruption::Http1Close,
        ] {
            for length in [None, Some(sent.len() + 1)] {
                interrupt(&server, &path, length, &sent, how).await;
                let after = server.http(Request::get(&path), "").await;
                let is_same = (after.status(), after.body()) == (before.status(), before.body());
                assert!(is_same, "{path}, {how:?}, length {length:?}");
            }
        }
    }
}
