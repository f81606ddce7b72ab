//! Protects: clients that accept zstd get the stored frames without recompression.

use bytes::Bytes;
use http::Request;
use tonic::Code;
use weir_core::{
    blob::{FRAME_BYTES, Frame},
    testing::frames::{compressible, put_compressed},
};
use weir_metadata::{Command, ContentHash, consensus::Consensus};
use weir_proto::reapi::{
    BatchReadBlobsRequest, content_addressable_storage_client::ContentAddressableStorageClient,
};

use crate::{
    bytestream::read,
    support::{Server, code, sample, wire},
};

/// Returns frames that the gateway would not produce itself, since it cuts at other offsets and
/// adds no checksum.
fn marked_frames(bytes: &Bytes, frame_bytes: usize) -> Vec<Frame> {
    let mut compressor = zstd::bulk::Compressor::new(3).unwrap();
    compressor.include_checksum(true).unwrap();
    let frames = bytes.chunks(frame_bytes).map(|part| Frame::Zstd {
        bytes: compressor.compress(part).unwrap().into(),
        len: part.len() as u32,
    });
    frames.collect()
}

#[tokio::test]
async fn streams_are_the_stored_frames() {
    let server = Server::start().await;
    let bytes = compressible(1, 1_500_000);
    let digest = server.put(bytes.clone()).await;
    let frames = marked_frames(&bytes, 200_000);
    let stored: Vec<_> = frames.iter().map(|frame| frame.encoded().clone()).collect();
    server.store.inner.set_frames(digest, frames);
    let name = format!("compressed-blobs/zstd/{digest}");
    assert!(read(&server, &name, 0, 0).await.unwrap() == stored.concat());
    let get = Request::get(format!("/cas/{}", digest.hash_hex()));
    let response = server.http(get.header("accept-encoding", "zstd"), "").await;
    assert!(*response.body() == stored.concat());
    for offset in [1, 200_000, bytes.len()] {
        let rest = read(&server, &name, offset as i64, 0).await.unwrap();
        assert!(
            zstd::decode_all(&*rest).unwrap() == bytes[offset..],
            "{offset}"
        );
    }
}

#[tokio::test]
async fn plain_frames_among_compressed_ones_become_zstd() {
    let server = Server::start().await;
    let parts = [
        compressible(1, FRAME_BYTES),
        sample(2, FRAME_BYTES),
        compressible(3, 9_000),
    ];
    let bytes = Bytes::from(parts.concat());
    let (digest, frames) = put_compressed(&server.store.inner, &bytes).await;
    let compressed: Vec<_> = frames.iter().map(Frame::is_compressed).collect();
    assert_eq!(compressed, [true, false, true]);
    let name = format!("compressed-blobs/zstd/{digest}");
    let sent = read(&server, &name, 0, 0).await.unwrap();
    assert!(zstd::decode_all(&*sent).unwrap() == bytes);
}

#[tokio::test]
async fn each_blob_of_a_batch_is_one_frame() {
    let server = Server::start().await;
    let blobs = [
        (1, FRAME_BYTES + 1),
        (2, FRAME_BYTES),
        (3, 1 << 20),
        (4, 3_000),
    ];
    let blobs = blobs.map(|(seed, len)| compressible(seed, len));
    let mut request = BatchReadBlobsRequest {
        acceptable_compressors: vec![1],
        ..Default::default()
    };
    for blob in &blobs {
        let digest = server.put(blob.clone()).await;
        let frames = marked_frames(blob, FRAME_BYTES);
        server.store.inner.set_frames(digest, frames);
        request.digests.push(wire(digest));
    }
    let mut client = ContentAddressableStorageClient::new(server.channel.clone());
    let response = client.batch_read_blobs(request).await.unwrap().into_inner();
    assert_eq!(response.responses.len(), blobs.len());
    for (sent, blob) in response.responses.iter().zip(&blobs) {
        assert_eq!(sent.compressor, 1);
        let first_frame = zstd::zstd_safe::find_frame_compressed_size(&sent.data);
        assert_eq!(first_frame, Ok(sent.data.len()));
        assert!(zstd::decode_all(&*sent.data).unwrap() == *blob);
        if let [stored] = &marked_frames(blob, FRAME_BYTES)[..] {
            assert!(sent.data == *stored.encoded());
        }
    }
}

#[tokio::test]
async fn the_frames_of_a_purged_blob_are_not_served() {
    let server = Server::start().await;
    let (digest, _) = put_compressed(&server.store.inner, &compressible(1, 9_000)).await;
    let hashes = [ContentHash(digest.hash)].into();
    let purge = Command::PurgeBlob { hashes, at: 1 };
    server.consensus.propose(purge).await.unwrap();
    let name = format!("compressed-blobs/zstd/{digest}");
    assert_eq!(code(read(&server, &name, 0, 0).await), Code::NotFound);
    let request = BatchReadBlobsRequest {
        digests: vec![wire(digest)],
        acceptable_compressors: vec![1],
        ..Default::default()
    };
    let mut client = ContentAddressableStorageClient::new(server.channel.clone());
    let response = client.batch_read_blobs(request).await.unwrap().into_inner();
    let status = response.responses[0].status.as_ref().unwrap();
    assert_eq!(status.code, Code::NotFound as i32);
}
