//! Protects: `weir apply` requires confirmation before it locks its caller out, and checks the
//! cluster version of all parts before it changes any.

use weir_auth::access::Access;
use weir_metadata::ClusterVersion;
use weir_proto::cluster::{ApplyRequest, apply_request::Access::AccessRules};

use super::{Cluster, NOT_NOW, assert_rejected, rights::anybody};
use crate::configuration::apply::apply;

fn read_only_rules() -> ApplyRequest {
    ApplyRequest {
        access: Some(AccessRules(
            "rule = [{ who = 'anyone', may = 'pull' }]".into(),
        )),
        ..ApplyRequest::default()
    }
}

#[tokio::test]
async fn only_a_remote_operator_can_be_locked_out() {
    for (address, is_remote) in [("192.0.2.7:1", true), ("127.0.0.1:1", false)] {
        let cluster = Cluster::of(1, 1, 1);
        let operator = anybody(address, Access::default());
        let response = apply(&cluster.admin.sources, read_only_rules(), &operator).await;
        let risks = response.unwrap().risks.concat();
        assert_eq!(risks.contains("lose the admin permission"), is_remote);
        assert!(risks.contains("anonymous callers may pull"));
        assert_eq!(cluster.state().access.text, "");
    }
}

#[tokio::test]
async fn a_part_that_needs_a_later_cluster_version_stops_the_others() {
    let cluster = Cluster::before_finalize(ClusterVersion::NEWEST).await;
    let request = ApplyRequest {
        settings: vec!["refs.reads=available".into()],
        ..read_only_rules()
    };
    let operator = anybody("127.0.0.1:1", Access::default());
    let response = apply(&cluster.admin.sources, request, &operator).await;
    assert_rejected(response, NOT_NOW, "weir finalize");
    assert_eq!(cluster.state().access.text, "");
}
