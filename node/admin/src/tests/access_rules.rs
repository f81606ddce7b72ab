//! Protects: no node of the previous version gets access rules that it cannot read.

use weir_core::{ClusterId, NodeId};
use weir_proto::cluster::Rules;
use weir_state::{
    ClusterVersion, Command, Settings, consensus::Consensus, testing::MemoryConsensus,
};

use super::{Cluster, NOT_NOW, assert_rejected, member};
use crate::tests::confirmed;

#[tokio::test]
async fn newer_syntax_is_refused_until_the_upgrade_is_finalized() {
    let consensus = MemoryConsensus::empty(NodeId(1));
    let init = Command::InitCluster {
        cluster: ClusterId(1),
        version: ClusterVersion(5),
        settings: Settings::default(),
        access: String::new(),
    };
    consensus.propose(init).await.unwrap();
    let (id, member) = (NodeId(1), member(1));
    let added = consensus.propose(Command::AddMember { id, member });
    added.await.unwrap();
    let cluster = Cluster::on(consensus, 1);
    let guard = confirmed();
    let set = |text: &str| {
        let (text, revision) = (text.into(), cluster.state().access.revision);
        cluster
            .admin
            .configuration
            .set_access(Rules { text, revision }, &guard)
    };
    let write = "rule = [{ who = 'anyone', may = 'write' }]";
    for newer in [
        write,
        "instance = [{ name = 'kv', max_age = '30 days' }]",
        "jwt = [{ name = 'a', issuer = 'b', audience = 'c', keys_url = 'http://127.0.0.1:1' }]",
    ] {
        assert_rejected(set(newer).await, NOT_NOW, "needs `weir finalize`");
    }
    set(&write.replace("write", "push")).await.unwrap();
    let version = ClusterVersion::RULE_SYNTAX;
    let raised = cluster.consensus.propose(Command::RaiseVersion { version });
    raised.await.unwrap();
    set(write).await.unwrap();
    assert_eq!(cluster.state().access.text, write);

    let limited = "rule = [{ who = 'anyone', may = 'push', bytes_per_second = '5 MB/s' }]";
    assert_rejected(set(limited).await, NOT_NOW, "need `weir finalize`");
    let version = ClusterVersion::CALLER_LIMITS;
    let raised = cluster.consensus.propose(Command::RaiseVersion { version });
    raised.await.unwrap();
    set(limited).await.unwrap();
}
