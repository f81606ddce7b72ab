//! Repair of an owner that has free space for only some blobs.

use weir_core::{
    blob::{BlobStore, Lease, put_bytes},
    testing::sample,
};

use super::cluster::{Cluster, INTERVAL};

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_kept_blob_that_never_fits_holds_no_other_up() {
        let cluster = Cluster::new(&["a", "b", "c"], 3, 3, 2);
        cluster.settle().await;
        cluster.store(3).set_limit(Some(1 << 20));
        for store in [cluster.store(1), cluster.store(2)] {
            let large = put_bytes(store, sample(1, 2 << 20)).await.unwrap();
            store.find_missing(&[large], Lease::kept(1)).await.unwrap();
            put_bytes(store, sample(2, 100)).await.unwrap();
        }
        tokio::time::sleep(INTERVAL * 10).await;
        assert_eq!(cluster.store(3).digests().len(), 1);
        let report = cluster.report(3);
        assert!(report.trouble.contains("is full"), "{report:?}");
    }
}
