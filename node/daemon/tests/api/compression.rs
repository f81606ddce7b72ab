//! Protects: compressed and uncompressed transfers yield the same blobs, and compressed data that
//! does not match its digest leaves nothing behind.

use std::io::Read;

use bytes::Bytes;
use http::Request;
use tonic::{Code, Status, transport::Channel};
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;
use weir_proto::{
    bytestream::WriteRequest,
    reapi::{
        BatchReadBlobsRequest, BatchUpdateBlobsRequest, GetCapabilitiesRequest,
        batch_update_blobs_request::Request as Upload, capabilities_client::CapabilitiesClient,
        content_addressable_storage_client::ContentAddressableStorageClient,
    },
};

use crate::{
    bytestream::{message, messages, read, status, upload_name, write},
    support::{Server, code, sample, until, wire},
};

const ZSTD: i32 = 1;

pub(crate) async fn server() -> Server {
    let config = ApiConfig {
        compression: true,
        ..ApiConfig::default()
    };
    Server::with(config, Settings::default()).await
}

/// Generates bytes of which half are compressible.
pub(crate) fn blob(seed: u64, size: usize) -> Bytes {
    let bytes = sample(seed, size);
    let halves = bytes.chunks(1_000).enumerate();
    let halves = halves.flat_map(|(number, block)| match number % 2 {
        0 => block.to_vec(),
        _ => vec![block[0]; block.len()],
    });
    halves.collect()
}

pub(crate) fn compress(blob: &[u8]) -> Bytes {
    zstd::encode_all(blob, 3).unwrap().into()
}

fn compressed_name(digest: Digest) -> String {
    upload_name(digest).replace("/blobs", "/compressed-blobs/zstd")
}

/// Uploads compressed input in pieces of `piece` bytes, and returns the outcome.
async fn upload(
    server: &Server,
    digest: Digest,
    input: &Bytes,
    piece: usize,
) -> Result<i64, Status> {
    let name = compressed_name(digest);
    write(server, messages(&name, input, 0, piece)).await
}

async fn read_compressed(server: &Server, digest: Digest, offset: usize) -> Result<Bytes, Status> {
    let name = format!("main/compressed-blobs/zstd/{digest}");
    let compressed = read(server, &name, offset as i64, 0).await?;
    Ok(zstd::decode_all(&*compressed).unwrap().into())
}

fn cas(server: &Server) -> ContentAddressableStorageClient<Channel> {
    ContentAddressableStorageClient::new(server.channel.clone())
}

/// Asserts that nothing is stored and no upload is left over.
async fn assert_untouched(server: &Server) {
    assert_eq!(server.store.inner.digests(), []);
    until("no upload is live", async || {
        server.store.live_uploads() == 0
    })
    .await;
}

#[tokio::test]
async fn an_offset_counts_uncompressed_bytes() {
    let server = server().await;
    let size = (2 << 20) + 321;
    let bytes = blob(1, size);
    let digest = server.put(bytes.clone()).await;
    for offset in [0, 1, 1 << 20, 1_048_570, size - 1, size] {
        let rest = read_compressed(&server, digest, offset).await.unwrap();
        assert!(rest == bytes[offset..], "{offset}");
    }
    let name = format!("compressed-blobs/zstd/{digest}");
    for (offset, limit, expected) in [
        (size as i64 + 1, 0, Code::OutOfRange),
        (-1, 0, Code::OutOfRange),
        (0, 5, Code::InvalidArgument),
    ] {
        let rejected = read(&server, &name, offset, limit).await;
        assert_eq!(code(rejected), expected);
    }
    let absent = read_compressed(&server, Digest::of(b"absent"), 0).await;
    assert_eq!(code(absent), Code::NotFound);
}

#[tokio::test]
async fn an_upload_may_have_several_frames() {
    let server = server().await;
    let bytes = blob(1, 3_000_000);
    let digest = Digest::of(&bytes);
    let frames = bytes.chunks(700_000).map(compress);
    // Tools that compress in parallel add frames that are to be skipped.
    let skipped = Bytes::from_static(b"\x50\x2a\x4d\x18\x03\0\0\0abc");
    let input: Bytes = frames.chain([skipped, compress(b"")]).flatten().collect();
    let committed = upload(&server, digest, &input, 99_999).await.unwrap();
    assert_eq!(committed, input.len() as i64);
    assert_eq!(server.store.inner.digests(), [digest]);
}

#[tokio::test]
async fn an_interrupted_upload_begins_anew() {
    let server = server().await;
    let bytes = sample(1, 3 << 20);
    let digest = Digest::of(&bytes);
    let input = compress(&bytes);
    let name = compressed_name(digest);
    let half = message(&name, 0, input.slice(..2 << 20), false);
    assert_eq!(
        code(write(&server, vec![half]).await),
        Code::InvalidArgument
    );
    assert_eq!(status(&server, &name).await, (0, false));
    let rest: Vec<WriteRequest> = messages(&name, &input, 2 << 20, 1 << 20);
    assert_eq!(code(write(&server, rest).await), Code::Aborted);
    assert_untouched(&server).await;
    assert!(upload(&server, digest, &input, 1 << 20).await.is_ok());
}

#[tokio::test]
async fn batches_have_compressed_blobs_among_others() {
    let server = server().await;
    let blobs = [blob(1, 20), blob(2, 5_000), blob(3, 1_000_000)];
    let digests = blobs.each_ref().map(|blob| Digest::of(blob));
    let zstd = |digest, data| Upload {
        digest: Some(wire(digest)),
        data,
        compressor: ZSTD,
    };
    let mut requests: Vec<_> = digests
        .iter()
        .zip(&blobs)
        .map(|(digest, blob)| zstd(*digest, compress(blob)))
        .collect();
    requests.extend([
        Upload {
            compressor: 0,
            ..zstd(digests[0], blobs[0].clone())
        },
        zstd(digests[0], blobs[0].clone()),
        zstd(digests[0], compress(&blobs[1])),
        zstd(digests[1], compress(&blobs[0])),
        zstd(digests[1], compress(&blobs[1]).slice(1..)),
        Upload {
            compressor: 2,
            ..zstd(digests[0], blobs[0].clone())
        },
    ]);
    let request = BatchUpdateBlobsRequest {
        requests,
        ..Default::default()
    };
    let response = cas(&server).batch_update_blobs(request).await.unwrap();
    let answers = response.into_inner().responses.into_iter();
    let codes: Vec<_> = answers
        .map(|response| response.status.unwrap().code)
        .collect();
    assert_eq!(codes, [0, 0, 0, 0, 3, 3, 3, 3, 3]);

    for acceptable in [vec![], vec![0], vec![2], vec![0, ZSTD]] {
        let request = BatchReadBlobsRequest {
            digests: [digests[0], Digest::of(b"absent"), digests[1], digests[2]]
                .map(wire)
                .to_vec(),
            acceptable_compressors: acceptable.clone(),
            ..Default::default()
        };
        let response = cas(&server).batch_read_blobs(request).await.unwrap();
        let mut answers = response.into_inner().responses;
        assert_eq!(answers.remove(1).status.unwrap().code, 5);
        for (response, blob) in answers.into_iter().zip(&blobs) {
            // The smallest blob does not shrink.
            let is_compressed = acceptable.contains(&ZSTD) && blob.len() > 20;
            assert_eq!(response.compressor, i32::from(is_compressed) * ZSTD);
            let data = if is_compressed {
                zstd::decode_all(&*response.data).unwrap().into()
            } else {
                response.data
            };
            assert!(data == *blob);
        }
    }
}

/// With compression off, clients get compressed bytes if they request them explicitly, but not if
/// they merely accept them.
#[tokio::test]
async fn compression_that_is_off_is_not_announced_and_works_all_the_same() {
    for is_on in [false, true] {
        let config = ApiConfig {
            compression: is_on,
            ..ApiConfig::default()
        };
        let server = Server::with(config, Settings::default()).await;
        let mut client = CapabilitiesClient::new(server.channel.clone());
        let response = client.get_capabilities(GetCapabilitiesRequest::default());
        let cache = response.await.unwrap().into_inner().cache_capabilities;
        let cache = cache.unwrap();
        let expected = if is_on { vec![ZSTD] } else { vec![] };
        assert_eq!(cache.supported_compressors, expected);
        assert_eq!(cache.supported_batch_update_compressors, expected);

        let bytes = blob(1, 100_000);
        let digest = Digest::of(&bytes);
        upload(&server, digest, &compress(&bytes), 10_000)
            .await
            .unwrap();
        assert!(read_compressed(&server, digest, 0).await.unwrap() == bytes);
        let request = BatchReadBlobsRequest {
            digests: vec![wire(digest)],
            acceptable_compressors: vec![ZSTD],
            ..Default::default()
        };
        let response = cas(&server).batch_read_blobs(request).await.unwrap();
        let response = response.into_inner().responses.remove(0);
        assert_eq!(response.compressor, i32::from(is_on) * ZSTD);
        let get = Request::get(format!("/cas/{}", digest.hash_hex()));
        let response = server.http(get.header("accept-encoding", "zstd"), "").await;
        assert_eq!(response.headers().contains_key("content-encoding"), is_on);
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn blobs_go_in_and_out_in_either_form() {
        let server = server().await;
        for (seed, size, piece) in [
            (1, 1, 100),
            (2, 10_000, 16),
            (3, 200_000, 16 << 10),
            (4, 3 << 20, 1 << 20),
            (5, 9_000_001, 4 << 20),
        ] {
            let bytes = blob(seed, size);
            let digest = Digest::of(&bytes);
            let input = compress(&bytes);
            let committed = upload(&server, digest, &input, piece).await;
            assert_eq!(committed.unwrap(), input.len() as i64);
            // The blob is already present, so its compressed size is unknown.
            assert_eq!(upload(&server, digest, &input, piece).await.unwrap(), -1);
            let known = (size as i64, true);
            assert_eq!(status(&server, &compressed_name(digest)).await, known);
            let plain = read(&server, &format!("blobs/{digest}"), 0, 0).await;
            assert!(plain.unwrap() == bytes, "{size} bytes");
            let plain = server.put(sample(seed + 10, size)).await;
            let compressed = read_compressed(&server, plain, 0).await;
            assert!(compressed.unwrap() == sample(seed + 10, size));
        }
        let empty = compress(b"");
        assert_eq!(upload(&server, Digest::EMPTY, &empty, 9).await.unwrap(), -1);
        assert_eq!(
            read_compressed(&server, Digest::EMPTY, 0).await.unwrap(),
            ""
        );
        assert_eq!(server.store.live_uploads(), 0);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn what_does_not_fit_the_digest_is_refused() {
        let server = server().await;
        let bytes = blob(1, 2_500_000);
        let digest = Digest::of(&bytes);
        let good = compress(&bytes);
        let mut bomb = Vec::new();
        let zeros = std::io::repeat(0).take(1 << 30);
        zstd::stream::copy_encode(zeros, &mut bomb, 1).unwrap();
        for (what, input) in [
            ("uncompressed", bytes.clone()),
            ("other bytes", compress(&blob(2, 2_500_000))),
            ("too few", compress(&bytes[1..])),
            ("too many", compress(&[&bytes, &b"1"[..]].concat())),
            ("twice", [&good[..], &good].concat().into()),
            ("a bomb", bomb.into()),
            ("truncated", good.slice(..good.len() - 1)),
            ("half", good.slice(..good.len() / 2)),
            ("nothing", Bytes::new()),
            ("rubbish behind it", [&good[..], b"rubbish"].concat().into()),
            (
                "the start of a frame",
                [&good[..], &good[..3]].concat().into(),
            ),
            ("gzip", Bytes::from_static(b"\x1f\x8b\x08\0\0\0\0\0\0\x03")),
        ] {
            let rejected = upload(&server, digest, &input, 1 << 20).await;
            assert_eq!(code(rejected), Code::InvalidArgument, "{what}");
            assert_untouched(&server).await;
        }
        assert!(upload(&server, digest, &good, 1 << 20).await.is_ok());
    }

    /// The decompressed size of a batch counts, not that on the wire.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_batch_that_grows_over_the_limit_is_refused() {
        let server = server().await;
        let zeros = Bytes::from(vec![0; 40 << 20]);
        let request = |count| BatchUpdateBlobsRequest {
            requests: vec![
                Upload {
                    digest: Some(wire(Digest::of(&zeros))),
                    data: compress(&zeros),
                    compressor: ZSTD,
                };
                count
            ],
            ..Default::default()
        };
        let rejected = cas(&server).batch_update_blobs(request(2)).await;
        assert_eq!(code(rejected), Code::InvalidArgument);
        assert_untouched(&server).await;
        let stored = cas(&server).batch_update_blobs(request(1)).await.unwrap();
        assert_eq!(
            stored.into_inner().responses[0]
                .status
                .clone()
                .unwrap()
                .code,
            0
        );
    }
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn a_frame_that_is_cut_anywhere_is_refused() {
        let server = server().await;
        let bytes = blob(1, 1_500);
        let digest = Digest::of(&bytes);
        let input = compress(&bytes);
        for end in 0..input.len() {
            let rejected = upload(&server, digest, &input.slice(..end), 200).await;
            assert_eq!(code(rejected), Code::InvalidArgument, "{end}");
        }
        assert_untouched(&server).await;
    }

    /// Each upload holds its memory until it ends, and none waits for memory halfway through.
    #[tokio::test]
    #[ignore = "long"]
    async fn more_uploads_than_there_is_memory_for_wait_for_each_other() {
        let config = ApiConfig {
            memory_bytes: 16 << 20,
            ..ApiConfig::default()
        };
        let server = Server::with(config, Settings::default()).await;
        let uploads = (1..20).map(async |seed| {
            let bytes = blob(seed, 6 << 20);
            let digest = Digest::of(&bytes);
            upload(&server, digest, &compress(&bytes), 100_000).await?;
            read_compressed(&server, digest, 0).await
        });
        for outcome in futures::future::join_all(uploads).await {
            assert_eq!(outcome.unwrap().len(), 6 << 20);
        }
    }
}
