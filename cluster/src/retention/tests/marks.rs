//! Which blobs and copies are marked as kept.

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
    sleep(REST).await;
    let passes: Vec<_> = blobs.iter().map(|blob| cluster.passes(*blob)[0]).collect();
    assert_eq!(passes, [0, 1, 0, 1]);
}
