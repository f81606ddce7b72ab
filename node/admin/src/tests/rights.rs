//! Protects: operators on other machines can do only what their permission allows, and can change
//! the cluster only over TLS. Nobody is locked out on the node's own machine. Every new method has
//! to be added to the table.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use http::{Request, Response, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Full};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::body::Body;
use tower::ServiceExt;
use weir_auth::{
    access::{Access, AccessSource, Identity},
    tls::CertificateNames,
};
use weir_listener::listen::{Port, caller::Connection};

use super::Cluster;
use crate::tests::confirmed;

const SERVICE: &str = "weir.cluster.v1.Admin";

/// Permissions in ascending order. Each caller is named after its permission.
const RIGHTS: [&str; 5] = ["nothing", "pull", "store", "push", "admin"];

/// Every method and page, with the permission that it requires.
const NEEDED: &[(&str, &str)] = &[
    ("Status", "pull"),
    ("ListRefs", "pull"),
    ("Plan", "pull"),
    ("CreateJoinToken", "admin"),
    ("RevokeJoinTokens", "admin"),
    ("RotateCa", "admin"),
    ("Drain", "admin"),
    ("Remove", "admin"),
    ("Relabel", "admin"),
    ("Settle", "admin"),
    ("Apply", "admin"),
    ("RemoveRefs", "admin"),
    ("RestoreRefs", "admin"),
    ("ListRemoved", "pull"),
    ("ReadBlobs", "admin"),
    ("PurgeBlobs", "admin"),
    ("ListPurges", "admin"),
    ("LiftPurges", "admin"),
    ("ListResults", "pull"),
    ("ExplainResult", "pull"),
    ("PurgeResults", "admin"),
    ("GetRetention", "pull"),
    ("SetRetention", "admin"),
    ("PlanRetention", "admin"),
    ("GetAccess", "admin"),
    ("SetAccess", "admin"),
    ("GetTokens", "admin"),
    ("EditTokens", "admin"),
    ("Scrub", "admin"),
    ("Finalize", "admin"),
    ("Tail", "admin"),
    ("Diagnostics", "admin"),
    ("AddUpstream", "admin"),
    ("RemoveUpstream", "admin"),
    ("ListUpstreams", "admin"),
    ("GetArchive", "admin"),
    ("SetArchive", "admin"),
    ("RemoveArchive", "admin"),
    ("SyncArchive", "admin"),
    ("VerifyArchive", "admin"),
    ("VerifyRefs", "admin"),
    ("/", "pull"),
    ("/search?q=a", "pull"),
    ("/status", "pull"),
    ("/metrics", "pull"),
    ("/healthz", "nothing"),
    ("/readyz", "nothing"),
    ("/readyz/quorum", "nothing"),
];

/// Builds a gRPC request with an empty message, or an HTTP request for a page.
fn request(what: &str, connection: Connection) -> Request<Body> {
    let request = if what.starts_with('/') {
        Request::get(what).body(Body::empty())
    } else {
        Request::post(format!("/{SERVICE}/{what}"))
            .header(CONTENT_TYPE, "application/grpc")
            .body(Body::new(Full::new(Bytes::from_static(&[0; 5]))))
    };
    let mut request = request.unwrap();
    request.extensions_mut().insert(connection);
    request
}

/// Returns `true` if the response says that the caller is not permitted or not authenticated.
fn is_denied(response: &Response<Body>) -> bool {
    let status = response.headers().get("grpc-status");
    let code = status.map(|status| status.to_str().unwrap());
    [401, 403].contains(&response.status().as_u16()) || [Some("7"), Some("16")].contains(&code)
}

pub(super) fn anybody(address: &str, rules: Access) -> Connection {
    Connection {
        port: Port::Admin,
        local_port: 8982,
        address: Some(address.parse().unwrap()),
        identity: Identity::Anonymous,
        is_secure: true,
        is_tls: false,
        route: Default::default(),
        access: AccessSource::fixed(rules).now(),
        notes: None,
        call: None,
        via: Default::default(),
    }
}

fn callers() -> Vec<(&'static str, Identity)> {
    let by_certificate = |right: &'static str| {
        let common = Some(right.to_owned());
        let names = CertificateNames {
            common,
            ..CertificateNames::default()
        };
        (right, Identity::Certificate(Arc::new(names)))
    };
    let by_token = |right: &'static str| (right, Identity::Token(right.into()));
    let mut callers: Vec<_> = RIGHTS.map(by_certificate).into();
    callers.extend(RIGHTS.map(by_token));
    callers.push(("nothing", Identity::Anonymous));
    callers.push(("nothing", Identity::Rejected("it has expired")));
    callers
}

/// Any web page can make a browser post arbitrary bytes to `localhost`, and so can anybody through
/// a web hook.
#[tokio::test]
async fn a_web_page_cannot_call_methods_from_the_own_machine() {
    let routes = Cluster::of(1, 1, 1).admin.routes().prepare();
    let connection = anybody("127.0.0.1:7", Access::default());
    for (name, value) in [
        ("origin", "http://evil.example"),
        ("content-type", "text/plain"),
    ] {
        let mut forged = request("SetAccess", connection.clone());
        forged.headers_mut().insert(name, value.parse().unwrap());
        let response = routes.clone().oneshot(forged).await.unwrap();
        assert!(is_denied(&response), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stranger_is_refused_before_its_message_is_read() {
    let routes = Cluster::of(1, 1, 1).admin.routes().prepare();
    let rules = Access::parse("rule = [{ who = 'anyone', may = 'nothing' }]").unwrap();
    let endless = futures::stream::pending::<std::io::Result<Bytes>>();
    let call = request("Status", anybody("192.0.2.7:7", rules));
    let call = routes.oneshot(call.map(|_| Body::new(axum::body::Body::from_stream(endless))));
    let response = tokio::time::timeout(std::time::Duration::from_secs(1), call).await;
    assert!(is_denied(
        &response.expect("it waits for the message").unwrap()
    ));
}

#[test]
fn the_table_has_every_method() {
    let files = FileDescriptorSet::decode(weir_proto::DESCRIPTORS).unwrap();
    let mut services = files.file.iter().flat_map(|file| &file.service);
    let admin = services.find(|service| service.name() == "Admin").unwrap();
    let methods: BTreeSet<_> = admin.method.iter().map(|method| method.name()).collect();
    let known = NEEDED.iter().map(|(what, _)| *what);
    let known: BTreeSet<_> = known.filter(|what| !what.starts_with('/')).collect();
    assert_eq!(methods, known);
}

#[tokio::test]
async fn refs_of_an_instance_are_shown_only_to_those_who_may_pull_there() {
    let rules = "[[rule]]\nwho = 'anyone'\ninstance = 'secret'\nmay = 'nothing'\n\
                 [[rule]]\nwho = 'anyone'\nmay = 'pull'\n";
    let access = AccessSource::fixed(Access::parse(rules).unwrap());
    let cluster = Cluster::of(1, 1, 1);
    super::refs::push(&cluster, "token:ci", 1, "", "urn:open").await;
    super::refs::push(&cluster, "token:ci", 1, "secret/team", "urn:hidden").await;
    for (address, sees_all) in [("127.0.0.1:7", true), ("192.0.2.7:7", false)] {
        let connection = Connection {
            port: Port::Admin,
            local_port: 8982,
            address: Some(address.parse().unwrap()),
            identity: Identity::Anonymous,
            is_secure: true,
            is_tls: true,
            route: Default::default(),
            access: access.now(),
            notes: None,
            call: None,
            via: Default::default(),
        };
        for what in ["ListRefs", "/search?q=urn"] {
            let response = cluster
                .admin
                .routes()
                .oneshot(request(what, connection.clone()));
            let body = response.await.unwrap().collect().await.unwrap().to_bytes();
            let shows = |uri| String::from_utf8_lossy(&body).contains(uri);
            assert_eq!(
                (shows("urn:open"), shows("urn:hidden")),
                (true, sees_all),
                "{what}"
            );
        }
    }
}

#[tokio::test]
async fn a_rule_that_would_miss_its_instances_is_refused() {
    let cluster = Cluster::of(1, 1, 1);
    for (instance, is_set) in [("secret/*", false), ("secret/", false), ("secret", true)] {
        let text =
            format!("rule = [{{ who = 'anyone', instance = '{instance}', may = 'nothing' }}]");
        let rules = weir_proto::cluster::Rules { text, revision: 0 };
        assert_eq!(
            cluster
                .admin
                .configuration
                .set_access(rules, &confirmed())
                .await
                .is_ok(),
            is_set,
            "{instance}"
        );
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn every_method_and_page_needs_its_right() {
        let rules = RIGHTS.map(|right| {
            format!(
                "[[rule]]\nwho = ['certificate:{right}', 'token:{right}']\nmay = '{right}'\n\
             [[token]]\nname = '{right}'\nsha256 = '{}'\n",
                weir_auth::access::token_hash(right)
            )
        });
        let access = AccessSource::fixed(Access::parse(&rules.concat()).unwrap());
        let rank = |right: &str| RIGHTS.iter().position(|known| *known == right).unwrap();
        let routes = Cluster::of(1, 1, 1).admin.routes().prepare();
        for (what, needed) in NEEDED.iter().copied() {
            for (right, identity) in callers() {
                for (address, is_secure) in [
                    ("127.0.0.1:7", true),
                    ("192.0.2.7:7", true),
                    ("192.0.2.7:7", false),
                ] {
                    let connection = Connection {
                        port: Port::Admin,
                        local_port: 8982,
                        address: Some(address.parse().unwrap()),
                        identity: identity.clone(),
                        is_secure,
                        is_tls: is_secure,
                        route: Default::default(),
                        access: access.now(),
                        notes: None,
                        call: None,
                        via: Default::default(),
                    };
                    let is_local = address.starts_with("127.");
                    let may = rank(right) >= rank(needed) && (is_secure || needed != "admin");
                    let cell = format!("{what} by {connection}, secure: {is_secure}");
                    let response = routes.clone().oneshot(request(what, connection)).await;
                    let denied = is_denied(&response.unwrap());
                    assert_eq!(denied, !(may || is_local || needed == "nothing"), "{cell}");
                }
            }
        }
    }
}
