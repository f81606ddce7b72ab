//! Protects: the messages that make slow disks usable reach the other node.

use futures::{
    FutureExt,
    future::{BoxFuture, poll_fn},
};
use weir_core::{Slot, SlotSet, blob::Inventory, progress};

use super::*;

/// Polls a read until it has reported progress three times, and fails if it ends first.
async fn expect_progress<T>(mut read: BoxFuture<'_, T>) {
    let mut reports = 0;
    let ended = poll_fn(|context| {
        let (polled, has_progressed) = progress::observe(|| read.poll_unpin(context));
        reports += u32::from(has_progressed);
        if reports == 3 {
            false.into()
        } else {
            polled.map(|_| true)
        }
    });
    assert!(!ended.await, "the read ended after {reports} reports");
}

#[tokio::test]
async fn a_caller_sees_the_progress_of_a_busy_peer_and_gets_the_same_bytes() {
    let (nodes, _states) = start().await;
    let bytes = sample(1, 100);
    let busy = &nodes[&2].store;
    let blobs = [put_bytes(busy, bytes.clone()).await.unwrap()];
    let remote = nodes[&1].peers.store(NodeId(2), Epoch(1));
    let read = || async { collect(remote.get(blobs[0], ByteRange::ALL).await?).await };
    busy.set_busy(Duration::from_secs(3_600));
    expect_progress(remote.get_batch(&blobs)).await;
    expect_progress(read().boxed()).await;
    busy.set_busy(Duration::from_millis(120));
    assert_eq!(remote.get_batch(&blobs).await.remove(0).unwrap(), bytes);
    assert_eq!(read().await.unwrap(), bytes);
}

#[tokio::test]
async fn the_pages_of_a_scan_arrive_in_their_order() {
    let (nodes, _states) = start().await;
    let source = &nodes[&2].store;
    let slots = SlotSet::from_iter(Slot::all().step_by(2));
    let blobs = (0..600).map(|seed| Verified::of(sample(seed, 10)));
    source.put_batch(blobs.collect()).await;
    for (position, next) in [(0, Some(1)), (1, None)] {
        let page = nodes[&1]
            .peers
            .scan(NodeId(2), &slots, position)
            .await
            .unwrap();
        assert!(page.blobs.len() > 5 && page.next == next);
        assert_eq!(page, source.scan(&slots, position).await.unwrap());
    }
}
