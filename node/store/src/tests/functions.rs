//! Protects: blobs of all digest functions are stored, verified and found again, each under its own
//! name.

use std::{path::Path, sync::Arc};

use weir_core::{
    Digest, DigestFunction, Keyspace,
    blob::{BlobStore, Lease, Verified, put_blob},
    disk::Disk,
    testing::{SimDisk, sample},
};

use super::small;
use crate::{LocalStore, fsck};

#[tokio::test]
async fn blobs_of_all_functions_outlive_any_start() {
    let disk = SimDisk::new();
    let open = || LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
    let spaces = DigestFunction::ALL.map(|function| Keyspace::SHARED.hashed_by(function));
    let blobs = [100, 2 << 20].map(|len| sample(len, len as usize));
    let digests: Vec<Digest> = spaces
        .iter()
        .flat_map(|space| blobs.iter().map(|blob| Digest::of_within(blob, *space)))
        .collect();
    let check = async |store: &LocalStore| {
        let missing = store.find_missing(&digests, Lease::SHORT).await.unwrap();
        assert_eq!(missing, [0; 0]);
        let others = digests.iter().map(|digest| {
            let is_sha = digest.space.function == DigestFunction::Sha256;
            digest.within(spaces[usize::from(is_sha)])
        });
        let others: Vec<_> = others.collect();
        let missing = store.find_missing(&others, Lease::SHORT).await.unwrap();
        assert_eq!(missing, [0, 1, 2, 3]);
        let read = store.get_batch(&digests).await;
        for (read, expected) in read.into_iter().zip(blobs.iter().chain(&blobs)) {
            assert_eq!(&read.unwrap(), expected);
        }
    };
    let store = open();
    for space in spaces {
        for blob in &blobs {
            let blob = Verified::of_within(blob.clone(), space);
            put_blob(&*store, blob).await.unwrap();
        }
    }
    check(&store).await;
    store.close();
    drop(store);
    let report = fsck::check(&disk).unwrap();
    assert!(report.is_clean(), "{report:?}");
    check(&open()).await;
    disk.remove(Path::new("index.checkpoint")).unwrap();
    check(&open()).await;
}
