//! Tests of finalizing an upgrade, and of nodes with other versions.

use tonic::Code;
use weir_metadata::ClusterVersion;
use weir_proto::cluster::JoinRequest;

use super::{Cluster, assert_rejected};

/// A node that is down may run an older weir, and could not come back.
#[tokio::test(start_paused = true)]
async fn an_upgrade_is_finalized_only_while_all_nodes_answer() {
    let cluster = Cluster::of(3, 3, 2);
    let said = cluster.admin.members.finalize().await.unwrap();
    assert!(said.contains("nothing changes"), "{said}");
    cluster.down(2);
    let finalized = cluster.admin.members.finalize().await;
    assert_rejected(finalized, Code::FailedPrecondition, "n2");
}

#[tokio::test(start_paused = true)]
async fn a_node_joins_only_with_a_version_that_the_cluster_has() {
    let cluster = Cluster::of(1, 1, 1);
    let next = ClusterVersion::NEWEST.0 + 1;
    for (oldest_version, newest_version) in [(0, 0), (next, next + 1)] {
        let request = JoinRequest {
            node_id: 9,
            name: "n9".into(),
            oldest_version,
            newest_version,
            ..JoinRequest::default()
        };
        let joined = cluster.admin.members.join(request).await;
        assert_rejected(joined, Code::FailedPrecondition, "the cluster has version");
    }
    assert_eq!(cluster.state().members.len(), 1);
}
