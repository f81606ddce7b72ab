//! Conformance suite for every [`BlobStore`].

mod inventory;

pub use inventory::check_inventory;

use bytes::Bytes;

use super::sample;
use crate::{
    BlobHash, Digest, Error, Keyspace,
    blob::{
        BlobStore, ByteRange, Lease, Put, SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, Verified, collect,
        put_bytes,
    },
};

/// Runs the suite against a store, and panics at the first violated rule. The store may contain
/// other blobs, but none generated from the suite's seeds.
pub async fn check(store: &dyn BlobStore) {
    the_empty_blob_is_present(store).await;
    what_was_put_comes_back(store).await;
    a_hash_is_enough_to_find_a_blob(store).await;
    ranges_are_exact(store).await;
    batches_return_one_result_per_blob(store).await;
    bad_uploads_leave_nothing(store).await;
    a_second_put_finds_it_present(store).await;
}

async fn is_missing(store: &dyn BlobStore, digest: Digest) -> bool {
    let missing = store.find_missing(&[digest], Lease::SHORT).await.unwrap();
    assert!(missing.is_empty() || missing == [0], "{missing:?}");
    !missing.is_empty()
}

async fn the_empty_blob_is_present(store: &dyn BlobStore) {
    assert!(!is_missing(store, Digest::EMPTY).await);
    let stream = store.get(Digest::EMPTY, ByteRange::ALL).await.unwrap();
    assert!(collect(stream).await.unwrap().is_empty());
    assert_eq!(
        store.get_batch(&[Digest::EMPTY]).await[0]
            .as_ref()
            .unwrap()
            .len(),
        0
    );
    assert!(matches!(
        store.put(Digest::EMPTY).await.unwrap(),
        Put::Present
    ));
    assert!(store.put_batch(vec![Verified::of(Bytes::new())]).await[0].is_ok());
}

async fn what_was_put_comes_back(store: &dyn BlobStore) {
    let small = SMALL_BLOB_BYTES as usize;
    for (seed, len) in (100..).zip([1, 4095, small - 1, small, small + 1, 3 * small + 7]) {
        let bytes = sample(seed, len);
        assert!(is_missing(store, Digest::of(&bytes)).await);
        let digest = put_bytes(store, bytes.clone()).await.unwrap();
        assert!(!is_missing(store, digest).await);
        let stream = store.get(digest, ByteRange::ALL).await.unwrap();
        assert!(collect(stream).await.unwrap() == bytes, "{len} bytes");
    }
}

async fn a_hash_is_enough_to_find_a_blob(store: &dyn BlobStore) {
    let empty = store.size_of(Digest::EMPTY.into()).await.unwrap();
    assert_eq!(empty, Some(0));
    for (seed, len) in [(150, 1), (151, 70_000), (152, 2 << 20)] {
        let bytes = sample(seed, len);
        let blob = BlobHash::from(Digest::of(&bytes));
        assert_eq!(store.size_of(blob).await.unwrap(), None);
        let digest = put_bytes(store, bytes).await.unwrap();
        assert_eq!(store.size_of(blob).await.unwrap(), Some(digest.size));
        let elsewhere = blob.within(Keyspace::of_namespace(300));
        assert_eq!(store.size_of(elsewhere).await.unwrap(), None);
    }
}

async fn ranges_are_exact(store: &dyn BlobStore) {
    for (seed, len) in [(200, 70_000), (201, 2 * STREAM_BUFFER_BYTES + 12_345)] {
        let bytes = sample(seed, len);
        let digest = put_bytes(store, bytes.clone()).await.unwrap();
        let size = len as u64;
        for (offset, length) in [
            (0, 1),
            (1, 65_536),
            (65_535, 2),
            (65_536, 10_000_000),
            (size - 1, 1),
            (size, 1),
            (size, 0),
            (7, 0),
            (7, u64::MAX),
        ] {
            let stream = store
                .get(digest, ByteRange { offset, length })
                .await
                .unwrap();
            let end = offset.saturating_add(length).min(size) as usize;
            assert!(
                collect(stream).await.unwrap() == bytes[offset as usize..end],
                "offset {offset} length {length} of {len}"
            );
        }
        let beyond = ByteRange {
            offset: size + 1,
            length: 1,
        };
        let error = store.get(digest, beyond).await.err().expect("past the end");
        assert!(matches!(error, Error::OutOfRange { .. }), "{error}");
    }
}

async fn batches_return_one_result_per_blob(store: &dyn BlobStore) {
    let blobs: Vec<_> = (300..310)
        .map(|seed| Verified::of(sample(seed, 3_000)))
        .collect();
    let absent = Digest::of(&sample(399, 10));
    assert!(
        store
            .put_batch(blobs.clone())
            .await
            .iter()
            .all(Result::is_ok)
    );
    let mut wanted: Vec<_> = blobs.iter().map(Verified::digest).collect();
    wanted.insert(3, absent);
    wanted.push(wanted[0]);
    let responses = store.get_batch(&wanted).await;
    assert_eq!(responses.len(), wanted.len());
    for (digest, response) in wanted.iter().zip(responses) {
        match response {
            Ok(bytes) => assert_eq!(Digest::of(&bytes), *digest),
            Err(Error::NotFound(digest)) => assert_eq!(digest, absent),
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!(
        store.find_missing(&wanted, Lease::SHORT).await.unwrap(),
        [3]
    );
    let error = store
        .get(absent, ByteRange::ALL)
        .await
        .err()
        .expect("absent");
    assert!(matches!(error, Error::NotFound(_)), "{error}");
}

async fn bad_uploads_leave_nothing(store: &dyn BlobStore) {
    for (seed, len) in [(400, 10_000), (401, 3 << 20)] {
        let bytes = sample(seed, len);
        let digest = Digest::of(&bytes);
        let mut flipped = bytes.to_vec();
        flipped[len / 2] ^= 1;
        let mut long = bytes.to_vec();
        long.push(0);
        for bad in [flipped, bytes[..len - 1].to_vec(), long, Vec::new()] {
            let Put::Upload(mut upload) = store.put(digest).await.unwrap() else {
                panic!("present though never stored");
            };
            let mut outcome = Ok(());
            for buffer in bad.chunks(STREAM_BUFFER_BYTES) {
                if outcome.is_ok() {
                    outcome = upload.write(Bytes::copy_from_slice(buffer)).await;
                }
            }
            if outcome.is_ok() {
                outcome = upload.commit().await;
            }
            let error = outcome.expect_err("bytes do not match");
            assert!(matches!(error, Error::Mismatch { .. }), "{error}");
            assert!(is_missing(store, digest).await);
        }
        let Put::Upload(mut upload) = store.put(digest).await.unwrap() else {
            panic!("present though never stored");
        };
        upload.write(bytes.slice(..100)).await.unwrap();
        drop(upload);
        assert!(is_missing(store, digest).await);
    }
}

async fn a_second_put_finds_it_present(store: &dyn BlobStore) {
    for (seed, len) in [(500, 2_000), (501, 2 << 20)] {
        let bytes = sample(seed, len);
        let digest = put_bytes(store, bytes.clone()).await.unwrap();
        assert!(matches!(store.put(digest).await.unwrap(), Put::Present));
        assert_eq!(put_bytes(store, bytes).await.unwrap(), digest);
    }
}
