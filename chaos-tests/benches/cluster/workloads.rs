//! The workloads that are measured, one for each line of the table.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::Result;
use bytes::Bytes;
use futures::{StreamExt, stream};
use tonic::transport::{Channel, Endpoint};
use weir_cluster::Digest;
use weir_proto::{
    asset::{
        FetchBlobRequest, PushBlobRequest, fetch_client::FetchClient, push_client::PushClient,
    },
    bytestream::{ReadRequest, WriteRequest, byte_stream_client::ByteStreamClient},
    reapi::{
        self, BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
        batch_update_blobs_request::Request as Update,
        content_addressable_storage_client::ContentAddressableStorageClient as CasClient,
    },
};

/// Most time for each line of the table. Writes end sooner, when the blobs that were made
/// for them are used up.
const MEASURED: Duration = Duration::from_secs(3);

pub(super) const LARGE: usize = 64 << 20;
pub(super) const SMALL: usize = 4 << 10;
const BATCH: usize = 100;

/// Size of the files that are uploaded by a stream each, as Bazel does, and how many at once.
const TINY: usize = 1 << 10;
const TINY_AT_ONCE: [usize; 4] = [1, 16, 100, 1_000];

/// Content that no other call has made.
pub(super) fn unique(len: usize) -> Bytes {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let mut state = NEXT
        .fetch_add(1, Ordering::Relaxed)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let words = len.div_ceil(8);
    let mut bytes = Vec::with_capacity(words * 8);
    for _ in 0..words {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(len);
    bytes.into()
}

fn wire(digest: Digest) -> reapi::Digest {
    reapi::Digest {
        hash: digest.hash_hex(),
        size_bytes: digest.size as i64,
    }
}

fn cas(channel: &Channel) -> CasClient<Channel> {
    CasClient::new(channel.clone()).max_decoding_message_size(64 << 20)
}

async fn write(channel: &Channel, blob: Bytes, digest: Digest) {
    let name = format!("uploads/bench/blobs/{}/{}", digest.hash_hex(), digest.size);
    let len = blob.len();
    let messages = (0..len).step_by(256 << 10).map(move |offset| {
        let end = (offset + (256 << 10)).min(len);
        WriteRequest {
            resource_name: if offset == 0 {
                name.clone()
            } else {
                String::new()
            },
            write_offset: offset as i64,
            finish_write: end == len,
            data: blob.slice(offset..end),
        }
    });
    let mut client = ByteStreamClient::new(channel.clone());
    let answer = client.write(stream::iter(messages)).await.unwrap();
    assert_eq!(answer.into_inner().committed_size, len as i64);
}

async fn read_large(channel: &Channel, digest: Digest) {
    let request = ReadRequest {
        resource_name: format!("blobs/{}/{}", digest.hash_hex(), digest.size),
        ..ReadRequest::default()
    };
    let mut client = ByteStreamClient::new(channel.clone());
    let mut answers = client.read(request).await.unwrap().into_inner();
    let mut total = 0;
    while let Some(answer) = answers.message().await.unwrap() {
        total += answer.data.len();
    }
    assert_eq!(total as u64, digest.size);
}

async fn update(channel: &Channel, blobs: Vec<(Digest, Bytes)>) {
    let requests = blobs.into_iter().map(|(digest, data)| Update {
        digest: Some(wire(digest)),
        data,
        ..Update::default()
    });
    let request = BatchUpdateBlobsRequest {
        requests: requests.collect(),
        ..BatchUpdateBlobsRequest::default()
    };
    let answer = cas(channel)
        .batch_update_blobs(request)
        .await
        .unwrap()
        .into_inner();
    let ok = |answer: &reapi::batch_update_blobs_response::Response| {
        answer.status.as_ref().is_none_or(|status| status.code == 0)
    };
    assert!(answer.responses.iter().all(ok));
}

/// Runs `call` again and again, so many at once; calls a second. What `prepare`
/// makes is made beforehand and not measured.
async fn rate<T, F: Future<Output = ()>>(
    at_once: usize,
    most: usize,
    mut prepare: impl FnMut() -> T,
    call: impl Fn(T) -> F,
) -> f64 {
    let prepared: Vec<_> = (0..most).map(|_| prepare()).collect();
    let began = Instant::now();
    let mut done = 0;
    let mut calls = stream::iter(prepared).map(call).buffer_unordered(at_once);
    while calls.next().await.is_some() {
        done += 1;
        if began.elapsed() > MEASURED {
            break;
        }
    }
    f64::from(done) / began.elapsed().as_secs_f64()
}

pub(super) const LINES: [(&str, &str); 11] = [
    ("ByteStream.Write 64 MiB", "MiB/s"),
    ("ByteStream.Read 64 MiB", "MiB/s"),
    ("BatchUpdateBlobs 100 x 4 KiB, 8 at once", "blobs/s"),
    ("BatchReadBlobs 100 x 4 KiB, 8 at once", "blobs/s"),
    ("FindMissingBlobs 10,000 digests, 2 at once", "digests/s"),
    ("PushBlob, 16 at once", "calls/s"),
    ("FetchBlob, 16 at once", "calls/s"),
    ("ByteStream.Write 1 KiB, 1 at once", "calls/s"),
    ("ByteStream.Write 1 KiB, 16 at once", "calls/s"),
    ("ByteStream.Write 1 KiB, 100 at once", "calls/s"),
    ("ByteStream.Write 1 KiB, 1,000 at once", "calls/s"),
];

/// One figure for each line of the table.
pub(super) type Figures = [f64; LINES.len()];

/// Figures of the cluster behind a port for clients, one for each line of the table.
pub(super) async fn measure(client: Endpoint) -> Result<Figures> {
    let channel = client
        .tcp_nodelay(true)
        .http2_adaptive_window(true)
        .connect()
        .await?;
    let channel = &channel;
    let mib = LARGE as f64 / f64::from(1 << 20);
    let large = |_: ()| {
        let blob = unique(LARGE);
        (Digest::of(&blob), blob)
    };
    let kept = large(());
    write(channel, kept.1.clone(), kept.0).await;
    let writes = rate(
        1,
        8,
        || large(()),
        |(digest, blob)| write(channel, blob, digest),
    );
    let write_rate = writes.await * mib;
    let read = rate(1, 64, || (), |()| read_large(channel, kept.0)).await * mib;

    let small = || -> Vec<_> {
        let blobs = std::iter::repeat_with(|| unique(SMALL)).take(BATCH);
        blobs.map(|blob| (Digest::of(&blob), blob)).collect()
    };
    let known: Vec<_> = (0..BATCH).map(|_| small()).collect();
    for batch in &known {
        update(channel, batch.clone()).await;
    }
    let updates = rate(8, 600, small, |blobs| update(channel, blobs)).await;
    let reads = rate(
        8,
        100_000,
        || (),
        |()| async {
            let digests = known[0].iter().map(|(digest, _)| wire(*digest));
            let request = BatchReadBlobsRequest {
                digests: digests.collect(),
                ..BatchReadBlobsRequest::default()
            };
            let answer = cas(channel).batch_read_blobs(request).await.unwrap();
            let blobs = answer.into_inner().responses;
            assert!(blobs.iter().all(|blob| blob.data.len() == SMALL));
            assert_eq!(blobs.len(), BATCH);
        },
    );
    let reads = reads.await;
    let all = known.iter().flatten().map(|(digest, _)| wire(*digest));
    let question = FindMissingBlobsRequest {
        blob_digests: all.collect(),
        ..FindMissingBlobsRequest::default()
    };
    let asked = question.blob_digests.len() as f64;
    // The client makes and sends 700 KiB a call, on the same cores.
    let finds = rate(
        2,
        100_000,
        || (),
        |()| async {
            let answer = cas(channel)
                .find_missing_blobs(question.clone())
                .await
                .unwrap();
            assert!(answer.into_inner().missing_blob_digests.is_empty());
        },
    );
    let finds = finds.await;

    let digest = known[0][0].0;
    let mut number = 0;
    let uri = || {
        number += 1;
        format!("urn:bench:{number}")
    };
    let pushes = rate(16, 100_000, uri, |uri| async {
        let request = PushBlobRequest {
            uris: vec![uri],
            blob_digest: Some(wire(digest)),
            ..PushBlobRequest::default()
        };
        PushClient::new(channel.clone())
            .push_blob(request)
            .await
            .unwrap();
    });
    let pushes = pushes.await;
    let fetches = rate(
        16,
        500_000,
        || (),
        |()| async {
            let request = FetchBlobRequest {
                uris: vec!["urn:bench:1".into()],
                ..FetchBlobRequest::default()
            };
            FetchClient::new(channel.clone())
                .fetch_blob(request)
                .await
                .unwrap();
        },
    );
    let fetches = fetches.await;
    let batch = BATCH as f64;
    let mut tiny = [0.0; TINY_AT_ONCE.len()];
    for (tiny, at_once) in tiny.iter_mut().zip(TINY_AT_ONCE) {
        let blob = || {
            let blob = unique(TINY);
            (Digest::of(&blob), blob)
        };
        let writes = rate(at_once, 60_000, blob, |(digest, blob)| {
            write(channel, blob, digest)
        });
        *tiny = writes.await;
    }
    let [one, sixteen, hundred, thousand] = tiny;
    Ok([
        write_rate,
        read,
        updates * batch,
        reads * batch,
        finds * asked,
        pushes,
        fetches,
        one,
        sixteen,
        hundred,
        thousand,
    ])
}
