//! Protects: whoever may push can pin, only in the instances in which it may push, and can neither
//! see nor weaken the pins of others.

use futures::TryStreamExt;
use http::Request;
use tonic::{Code, Status, body::Body, service::Routes};
use tower::{ServiceExt, util::BoxCloneService};
use weir_auth::access::{Access, AccessSource, Identity, token_hash};
use weir_listener::listen::{Port, caller::Connection};
use weir_metadata::{
    RefKey, RefKind, apply::MAX_REFS_PER_COMMAND, consensus::Consensus, refs::rows::pins_of_row,
    testing::commands::set_refs,
};
use weir_proto::cluster::{
    AddPinRequest, PinOutcome, RefFilter, RemovePinsRequest, pins_client::PinsClient,
};

use super::{
    Cluster, assert_rejected,
    pins::{by_uri, pin, unpin},
};
use crate::refs::pins::MAX_CLIENT_REFS;

const RULES: &str = "rule = [
    { who = 'token:admin', may = 'admin' },
    { who = 'token:team', instance = 'team', may = 'push' },
    { who = 'anyone', instance = 'team', may = 'nothing' },
    { who = 'token:ci*', may = 'push' },
    { who = 'token:store', may = 'store' },
    { who = 'anyone', may = 'pull', denied = 'skip' },
]";

type Service = BoxCloneService<Request<Body>, http::Response<Body>, std::convert::Infallible>;

struct Caller(PinsClient<Service>);

fn rules() -> Access {
    let tokens = ["admin", "team", "ci", "ci-2", "store"].map(|name| {
        let hash = token_hash(name);
        format!("\n[[token]]\nname = '{name}'\nsha256 = '{hash}'")
    });
    Access::parse(&format!("{RULES}{}", tokens.concat())).unwrap()
}

fn token(name: &str) -> Identity {
    Identity::Token(name.into())
}

impl Caller {
    fn new(cluster: &Cluster, identity: Identity, port: Port, is_secure: bool) -> Self {
        let connection = Connection {
            port,
            local_port: 8980,
            address: Some("192.0.2.7:7".parse().unwrap()),
            identity,
            is_secure,
            is_tls: is_secure,
            route: Default::default(),
            access: AccessSource::fixed(rules()).now(),
            notes: None,
            call: None,
            via: Default::default(),
        };
        let routes = Routes::new(cluster.admin.pins_service()).prepare();
        let service = routes.map_request(move |mut request: Request<Body>| {
            request.extensions_mut().insert(connection.clone());
            request
        });
        Self(PinsClient::new(BoxCloneService::new(service)))
    }

    fn client(cluster: &Cluster, name: &str) -> Self {
        Self::new(cluster, token(name), Port::Client, true)
    }

    async fn pin(&mut self, request: AddPinRequest) -> Result<Vec<PinOutcome>, Status> {
        let outcomes = self.0.add_pin(request).await?.into_inner();
        outcomes.try_collect().await
    }

    async fn unpin(&mut self, request: RemovePinsRequest) -> Result<Vec<PinOutcome>, Status> {
        let outcomes = self.0.remove_pins(request).await?.into_inner();
        outcomes.try_collect().await
    }

    /// Returns the owners of the listed pins.
    async fn owners(&mut self, filter: RefFilter) -> Result<Vec<String>, Status> {
        let rows = self.0.list_pins(filter).await?.into_inner();
        let owners = rows.map_ok(|row| row.pin.unwrap().owner);
        owners.try_collect().await
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_caller_pins_exactly_where_it_may_push() {
        let open = ["urn:open"];
        let team = ["urn:team"];
        let both = ["urn:open", "urn:team"];
        let denied = Err(Code::PermissionDenied);
        let rejected = Identity::Rejected("expired");
        let unknown = Err(Code::Unauthenticated);
        for (identity, port, is_secure, instance, expected) in [
            (token("ci"), Port::Client, true, None, Ok(&open[..])),
            (token("ci"), Port::Client, true, Some(""), Ok(&open)),
            (token("ci"), Port::Admin, true, None, Ok(&open)),
            (token("ci"), Port::Client, true, Some("team"), denied),
            (token("ci"), Port::Client, false, None, denied),
            (token("team"), Port::Client, true, None, Ok(&team)),
            (token("team"), Port::Client, true, Some("team"), Ok(&team)),
            (token("admin"), Port::Admin, true, None, Ok(&both)),
            (token("admin"), Port::Admin, false, None, denied),
            (token("store"), Port::Client, true, None, denied),
            (token("store"), Port::Admin, true, None, denied),
            (Identity::Anonymous, Port::Client, true, None, denied),
            (rejected, Port::Client, true, None, unknown),
        ] {
            let case = format!("{identity} on {port}, secure: {is_secure}, in {instance:?}");
            let refs = [("", "urn:open"), ("team/a", "urn:team")];
            let cluster = Cluster::of(1, 1, 1).with_refs(&refs).await;
            let mut caller = Caller::new(&cluster, identity, port, is_secure);
            let filter = Some(RefFilter {
                instance: instance.map(str::to_owned),
                ..RefFilter::default()
            });
            let request = AddPinRequest {
                filter: filter.clone(),
                ..pin("", "4.2", 0)
            };
            let uris = |outcomes: Result<Vec<PinOutcome>, Status>| {
                let rows = outcomes.map_err(|status| status.code())?.into_iter();
                Ok(Vec::from_iter(rows.map(|one| one.row.unwrap().uri)))
            };
            let expected =
                expected.map(|uris| Vec::from_iter(uris.iter().map(|uri| (*uri).to_owned())));
            assert_eq!(uris(caller.pin(request).await), expected, "{case}");
            let pins = cluster.pins().await;
            let pinned = pins.iter().filter(|line| line.contains("4.2")).count();
            assert_eq!(pinned, expected.as_ref().map_or(0, Vec::len), "{case}");
            let request = RemovePinsRequest {
                filter,
                ..unpin("4.2")
            };
            assert_eq!(uris(caller.unpin(request).await), expected, "{case}");
            assert_eq!(cluster.pins().await, both, "{case}");
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_client_neither_sees_nor_weakens_the_pins_of_others() {
        let cluster = Cluster::of(1, 1, 1).with_refs(&[("", "urn:a")]).await;
        for name in ["", "4.2"] {
            cluster.pin(pin("*", name, 0)).await.unwrap();
        }
        let mut first = Caller::client(&cluster, "ci");
        first.pin(pin("*", "4.2", 0)).await.unwrap();
        let key = RefKey::new(RefKind::Blob, "", "urn:a", vec![]);
        let before = cluster.consensus.applied_ref(&key).unwrap();
        // On a client port, `admin` gives no more than `push`.
        for name in ["ci-2", "admin"] {
            let mut other = Caller::client(&cluster, name);
            let owner = token(name).to_string();
            let named = RefFilter {
                pin: "4.2".into(),
                ..RefFilter::default()
            };
            assert_eq!(other.owners(by_uri("")).await.unwrap(), [""; 0]);
            let probe = RemovePinsRequest {
                filter: Some(named),
                ..unpin("*")
            };
            assert_eq!(other.unpin(probe).await.unwrap(), []);
            for name in ["", "4.2"] {
                let shorter = AddPinRequest {
                    force: true,
                    ..pin("*", name, 60)
                };
                let row = other.pin(shorter).await.unwrap().remove(0).row.unwrap();
                assert!(pins_of_row(&row).iter().all(|pin| pin.owner == owner));
            }
            assert_eq!(other.owners(by_uri("")).await.unwrap(), [&*owner; 2]);
            let everything = RemovePinsRequest {
                owner: "*".into(),
                ..unpin("*")
            };
            assert_eq!(other.unpin(everything).await.unwrap()[0].removed.len(), 2);
            // Only the revision of the latest pin has changed.
            let mut expected = before.clone().unwrap();
            expected.pinned = cluster.state().retention.pinned;
            assert_eq!(cluster.consensus.applied_ref(&key).unwrap(), Some(expected));
        }
        let mut observer = Caller::new(&cluster, Identity::Anonymous, Port::Admin, true);
        let owners = observer.owners(by_uri("")).await.unwrap();
        assert_eq!(owners, ["", "", "token:ci"]);
        let leaked = RemovePinsRequest {
            owner: "token:ci".into(),
            ..unpin("*")
        };
        cluster.unpin(leaked).await;
        assert_eq!(cluster.pins().await, ["urn:a / 4.2/"]);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn pins_are_not_listed_to_those_who_may_not_pull_there() {
        let cluster = Cluster::of(1, 1, 1).with_refs(&[("team", "urn:a")]).await;
        cluster.pin(pin("*", "secret", 0)).await.unwrap();
        let mut observer = Caller::new(&cluster, Identity::Anonymous, Port::Admin, true);
        assert_eq!(observer.owners(by_uri("")).await.unwrap(), [""; 0]);
        let mut reader = Caller::new(&cluster, Identity::Anonymous, Port::Client, true);
        let listed = reader.owners(by_uri("")).await;
        assert_rejected(listed, Code::PermissionDenied, "needs permission to push");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_client_cannot_restart_a_retention_pass() {
        let cluster = Cluster::of(1, 1, 1).with_refs(&[("", "urn:a")]).await;
        let mut ci = Caller::client(&cluster, "ci");
        let mut requests = Vec::new();
        for _ in 0..2 {
            ci.pin(pin("*", "4.2", 0)).await.unwrap();
            ci.unpin(unpin("4.2")).await.unwrap();
            requests.push(cluster.state().retention.changed);
        }
        assert!(
            requests[0] > 0 && requests[0] == requests[1],
            "{requests:?}"
        );
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_client_pins_a_limited_number_of_refs_at_once() {
        let cluster = Cluster::of(1, 1, 1).with_refs(&[("", "urn:a")]).await;
        let mut ci = Caller::client(&cluster, "ci");
        let (_, found) = cluster
            .consensus
            .applied_refs(None, 1)
            .await
            .unwrap()
            .remove(0);
        let key = |number| RefKey::new(RefKind::Blob, "", format!("urn:many:{number}"), vec![]);
        let keys: Vec<_> = (0..=MAX_CLIENT_REFS).map(key).collect();
        for keys in keys.chunks(MAX_REFS_PER_COMMAND) {
            let keys = keys.to_vec();
            let value = found.value.clone();
            let set = set_refs(keys, value);
            cluster.consensus.propose(set).await.unwrap();
        }
        let pinned = ci.pin(pin("urn:many:*", "all", 0)).await;
        assert_rejected(pinned, Code::ResourceExhausted, "at most 20000 refs");
        let first = cluster.consensus.applied_ref(&key(0)).unwrap();
        assert!(!first.unwrap().has_pins());
    }
}
