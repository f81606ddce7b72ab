//! Tests of retention marks under `keep_last`, and on copies that move during a pass.

use super::*;

#[tokio::test(start_paused = true)]
async fn refs_that_a_rule_is_not_for_displace_none_of_its_newest() {
    let cluster = Cluster::start(1);
    let mut blobs = Vec::new();
    for (seed, name) in (1..).zip(["dir/app-1", "dir/app-2", "dir/log-1", "dir/log-2"]) {
        let blob = cluster.blob(seed).await;
        cluster.push(name, blob, None).await;
        blobs.push(blob);
    }
    let rules = "[[rule]]\nname = 'app'\nuri = 'dir/app-*'\nkeep_last = 1\n\
                 [[rule]]\nname = 'any'\nkeep_last = 1";
    cluster.settle_rules(rules).await;
    sleep(PAUSE).await;
    let passes: Vec<_> = blobs.iter().map(|blob| cluster.passes(*blob)[0]).collect();
    assert_eq!(passes, [0, 1, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_moves_to_its_owner_while_nodes_mark_is_kept() {
    let cluster = Cluster::start(5);
    let view = cluster.view();
    let bytes = sample(1, 100);
    let blobs = [Digest::of(&bytes)];
    let owner = view.owners(blobs[0]).next().unwrap();
    let delay = Duration::from_secs(4);
    let slow = Faults {
        delay,
        ..Faults::default()
    };
    for fallback in view.fallbacks(blobs[0]) {
        cluster.peers.set(fallback, slow);
    }
    // The copy arrives after the owners have responded, but before its source, a fallback replica,
    // has.
    let arriving = async {
        sleep(delay / 2).await;
        put_bytes(&cluster.stores[&owner], bytes).await.unwrap();
    };
    let (marked, ()) = tokio::join!(cluster.blobs.mark(&blobs, 1), arriving);
    let marked = marked.unwrap();
    assert!(marked.absent.is_empty(), "{marked:?}");
}
