//! Protects: operators are told which instances an upstream leaves out, and what `keep_last` cannot
//! tell apart.

use futures::TryStreamExt;
use tonic::Request;
use weir_auth::access::Access;
use weir_metadata::upstreams::Upstream;
use weir_proto::cluster::{AddUpstreamRequest, ApplyRequest, Rules, admin_server::Admin as _};

use super::{Cluster, rights::anybody};
use crate::{guard::Consent, service::AdminService, sources::upstreams::to_message};

const ACCESS: &str = "instance = [{ name = 'os/mr', fallback = 'os' }, \
                      { name = 'firmware', cas = 'isolated' }, \
                      { name = 'kv/firmware', cas = 'isolated' }]\n\
                      rule = [{ who = 'anyone', may = 'admin' }]";

fn request<T>(message: T) -> Request<T> {
    let mut request = Consent::Confirmed.request(message);
    let operator = anybody("127.0.0.1:1", Access::default());
    request.extensions_mut().insert(operator);
    request
}

fn upstream(instance: &str) -> AddUpstreamRequest {
    let upstream = Upstream {
        instance: instance.into(),
        ..Upstream::new("http://a.invalid")
    };
    AddUpstreamRequest {
        upstream: Some(to_message("sdk".into(), upstream)),
        replace: true,
        skip_check: true,
    }
}

fn rules(text: &str) -> Request<Rules> {
    request(Rules {
        text: text.into(),
        revision: 0,
    })
}

async fn warnings_of(service: &AdminService, document: ApplyRequest) -> String {
    let document = ApplyRequest {
        dry_run: true,
        ..document
    };
    let updates = service.apply(request(document)).await.unwrap();
    let updates: Vec<_> = updates.into_inner().try_collect().await.unwrap();
    updates.last().unwrap().warnings.concat()
}

#[tokio::test]
async fn adding_an_upstream_names_the_isolated_instances_that_it_leaves_out() {
    let cluster = Cluster::of(1, 1, 1);
    let service = AdminService::new(cluster.admin.clone());
    service.set_access(rules(ACCESS)).await.unwrap();
    for (scope, is_left_out) in [("", true), ("firmware", false), ("os", false)] {
        let added = service.add_upstream(request(upstream(scope))).await;
        let said = added.unwrap().into_inner().message;
        assert_eq!(
            said.contains("not asked for \"firmware\""),
            is_left_out,
            "{said}"
        );
    }
}

#[tokio::test]
async fn setting_keep_last_names_the_variants_that_count_together() {
    for (keys, warns) in [
        ("keep_last = 3", true),
        ("keep_last = 3, keep = '9d'", true),
        ("keep_last = 3, keep = 'forever'", false),
        ("keep = '9d'", false),
    ] {
        let cluster = Cluster::of(1, 1, 1);
        let service = AdminService::new(cluster.admin.clone());
        let text = format!("rule = [{{ name = 'newest', {keys} }}]");
        let document = ApplyRequest {
            retention_rules: Some(text.clone()),
            ..ApplyRequest::default()
        };
        let applied = warnings_of(&service, document).await;
        let set = service.set_retention(rules(&text)).await.unwrap();
        for said in [applied, set.into_inner().message] {
            assert_eq!(said.contains("\"newest\""), warns, "{said}");
            assert_eq!(said.contains("variants"), warns, "{said}");
        }
    }
}
