//! Protects: a listener that offers gzip compresses downloads without changing their content.

use std::io::Read;

use bytes::{Buf, Bytes};
use flate2::read::GzDecoder;
use http::Request;
use http_body_util::{BodyExt, Full};
use prost::Message;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt;
use weir_core::{Digest, testing::frames::compressible};
use weir_proto::{bytestream::ReadResponse, reapi::BatchReadBlobsResponse};

use crate::{
    requests,
    support::{Server, sample},
};

/// Makes a call; returns each response message with its flag for compression.
async fn call<R: Message + Default>(
    server: &Server,
    method: &str,
    accepted: &str,
    message: impl Message,
) -> Result<Vec<(bool, R)>, Code> {
    let message = message.encode_to_vec();
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let request = Request::post(format!("/{method}"))
        .header("content-type", "application/grpc")
        .header("grpc-accept-encoding", accepted);
    let request = request.body(Body::new(Full::new(Bytes::from(body))));
    let response = server.channel.clone().oneshot(request.unwrap()).await;
    let (head, body) = response.unwrap().into_parts();
    let body = body.collect().await.unwrap();
    let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers)).unwrap();
    if status.code() != Code::Ok {
        return Err(status.code());
    }
    let mut rest = body.to_bytes();
    let mut messages = Vec::new();
    while !rest.is_empty() {
        let is_compressed = rest.get_u8() == 1;
        let len = rest.get_u32();
        let mut message = rest.split_to(len as usize);
        if is_compressed {
            assert_eq!(head.headers["grpc-encoding"], "gzip");
            let mut plain = Vec::new();
            GzDecoder::new(&*message).read_to_end(&mut plain).unwrap();
            message = plain.into();
        }
        messages.push((is_compressed, R::decode(message).unwrap()));
    }
    Ok(messages)
}

async fn read(server: &Server, digest: Digest, accepted: &str) -> Result<(Vec<bool>, Bytes), Code> {
    let request = requests::read(format!("blobs/{digest}"));
    let method = "google.bytestream.ByteStream/Read";
    let messages = call::<ReadResponse>(server, method, accepted, request).await?;
    let messages = messages
        .into_iter()
        .map(|(flag, response)| (flag, response.data));
    let (flags, data): (Vec<_>, Vec<_>) = messages.unzip();
    Ok((flags, data.concat().into()))
}

#[tokio::test]
async fn each_message_of_a_stream_is_compressed_if_it_gains() {
    let server = Server::start().await;
    let bytes = Bytes::from([sample(1, 1 << 20), compressible(2, 200_000)].concat());
    let digest = server.put(bytes.clone()).await;
    for (accepted, expected) in [("identity,gzip", [false, true]), ("identity", [false; 2])] {
        let (flags, data) = read(&server, digest, accepted).await.unwrap();
        assert_eq!(flags, expected);
        assert!(data == bytes);
    }
    let absent = read(&server, Digest::of(b"absent"), "gzip").await;
    assert_eq!(absent, Err(Code::NotFound));
}

#[tokio::test]
async fn a_batch_is_compressed_unless_it_is_small() {
    let server = Server::start().await;
    let method = "build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";
    for (len, expected) in [(1_000, false), (100_000, true)] {
        let bytes = compressible(1, len);
        let request = requests::batch_read(&[server.put(bytes.clone()).await]);
        let messages = call::<BatchReadBlobsResponse>(&server, method, "gzip", request).await;
        let (is_compressed, response) = messages.unwrap().remove(0);
        assert_eq!(is_compressed, expected);
        assert!(response.responses[0].data == bytes);
    }
}
