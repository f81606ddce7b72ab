//! Protects: operators are told what an upstream learns and what `keep_last` cannot tell apart,
//! with every command and in every order of set-up.

use futures::TryStreamExt;
use tonic::Request;
use weir_auth::access::Access;
use weir_proto::cluster::{
    AddUpstreamRequest, ApplyRequest, Rules,
    admin_server::Admin as _,
    apply_request::{Access::AccessRules, Upstreams},
};
use weir_state::upstreams::Upstream;

use super::{Cluster, rights::anybody};
use crate::{service::AdminService, sources::upstreams::to_message};

const ACCESS: &str = "instance = [{ name = 'os/mr', fallback = 'os' }, \
                      { name = 'firmware', cas = 'isolated' }, \
                      { name = 'kv/firmware', cas = 'isolated' }]\n\
                      rule = [{ who = 'anyone', may = 'admin' }]";

fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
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
async fn an_upstream_that_covers_an_isolated_instance_is_reported_in_either_order() {
    for (scope, isolated) in [
        ("", Some("firmware")),
        ("firmware", Some("firmware")),
        ("firmware/a", Some("firmware/a")),
        ("os", None),
        ("firm", None),
    ] {
        let check = |said: String| match isolated {
            Some(name) => assert!(said.contains(&format!("instance {name:?};")), "{said}"),
            None => assert!(!said.contains("isolated"), "{said}"),
        };
        let access = ApplyRequest {
            access: Some(AccessRules(ACCESS.into())),
            ..ApplyRequest::default()
        };
        let entries = vec![upstream(scope)];
        let upstreams = ApplyRequest {
            upstreams: Some(Upstreams { entries }),
            ..ApplyRequest::default()
        };
        let clusters = [Cluster::of(1, 1, 1), Cluster::of(1, 1, 1)];
        let [first, second] = clusters
            .each_ref()
            .map(|it| AdminService::new(it.admin.clone()));

        let both = ApplyRequest {
            access: access.access.clone(),
            ..upstreams.clone()
        };
        check(warnings_of(&first, both).await);
        first.add_upstream(request(upstream(scope))).await.unwrap();
        check(warnings_of(&first, access).await);
        let set = first.set_access(rules(ACCESS)).await;
        check(set.unwrap().into_inner().message);

        second.set_access(rules(ACCESS)).await.unwrap();
        check(warnings_of(&second, upstreams).await);
        let added = second.add_upstream(request(upstream(scope))).await;
        check(added.unwrap().into_inner().message);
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
