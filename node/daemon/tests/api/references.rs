//! Protects: the refs of BuildStream 1 are served under the names that its versions give them.

use tonic::{Code, transport::Channel};
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::{
    Command, Pin, Ref, RefKey, RefKind, Response, Settings,
    consensus::Consensus,
    push::Block,
    testing::commands::{pin_refs, set_refs},
};
use weir_proto::{
    asset::{FetchDirectoryRequest, PushDirectoryRequest, fetch_client::FetchClient},
    buildstream::v2::{
        GetReferenceRequest, StatusRequest, UpdateReferenceRequest,
        reference_storage_client::ReferenceStorageClient,
    },
    reapi,
};

use self::Version::{OneFour, OneSix};
use crate::{
    asset::pusher,
    support::{Server, code, directory, sample, wire},
};

fn client(server: &Server) -> ReferenceStorageClient<Channel> {
    ReferenceStorageClient::new(server.channel.clone())
}

fn get(key: &str) -> GetReferenceRequest {
    GetReferenceRequest {
        instance_name: String::new(),
        key: key.into(),
    }
}

fn update(keys: &[&str], digest: Digest) -> UpdateReferenceRequest {
    UpdateReferenceRequest {
        instance_name: String::new(),
        keys: keys.iter().map(|key| (*key).into()).collect(),
        digest: Some(wire(digest)),
    }
}

#[tokio::test]
async fn references_are_kept_with_their_trees() {
    let config = ApiConfig {
        closure_trust_seconds: 0,
        ..ApiConfig::default()
    };
    let server = Server::with(config, Settings::default()).await;
    let file = server.put(sample(1, 10)).await;
    let below = server.put(directory(&[file], &[])).await;
    let root = server.put(directory(&[], &[below])).await;
    let status = client(&server)
        .status(StatusRequest::default())
        .await
        .unwrap();
    assert!(status.into_inner().allow_updates);
    assert_eq!(
        code(client(&server).get_reference(get("p/e/1")).await),
        Code::NotFound
    );
    client(&server)
        .update_reference(update(&["p/e/1", "p/e/2"], root))
        .await
        .unwrap();
    for key in ["p/e/1", "p/e/2"] {
        let response = client(&server)
            .get_reference(get(key))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(response.digest, Some(wire(root)));
    }
    server.store.inner.remove(file);
    assert_eq!(
        code(client(&server).get_reference(get("p/e/1")).await),
        Code::NotFound
    );
}

#[tokio::test]
async fn bad_updates_are_refused() {
    let server = Server::start().await;
    let root = server.put(directory(&[Digest::of(b"x")], &[])).await;
    let many: Vec<_> = vec!["k"; 65];
    for (request, expected) in [
        (UpdateReferenceRequest::default(), Code::InvalidArgument),
        (update(&[], root), Code::InvalidArgument),
        (update(&[""], root), Code::InvalidArgument),
        (update(&["k", "\0"], root), Code::InvalidArgument),
        (update(&many, root), Code::InvalidArgument),
        (
            UpdateReferenceRequest {
                digest: None,
                ..update(&["k"], root)
            },
            Code::InvalidArgument,
        ),
        (
            UpdateReferenceRequest {
                instance_name: "/".into(),
                ..update(&["k"], root)
            },
            Code::InvalidArgument,
        ),
        (update(&["k"], Digest::of(b"absent")), Code::NotFound),
    ] {
        assert_eq!(
            code(client(&server).update_reference(request.clone()).await),
            expected,
            "{request:?}"
        );
    }
    assert_eq!(
        code(client(&server).get_reference(get("k")).await),
        Code::NotFound
    );
    assert_eq!(
        code(client(&server).get_reference(get("")).await),
        Code::InvalidArgument
    );
}

/// The two ways in which BuildStream 1 names the artifact [`NAME`].
#[derive(Clone, Copy, Debug)]
enum Version {
    OneFour,
    OneSix,
}

const NAME: &str = "p/app/1";
const BOTH_ORDERS: [[Version; 2]; 2] = [[OneFour, OneSix], [OneSix, OneFour]];

impl Version {
    fn key(self, instance: &str) -> RefKey {
        let (kind, prefix) = match self {
            OneFour => (RefKind::BuildStream1, ""),
            OneSix => (RefKind::Directory, "urn:fdc:buildstream.build:2020:v1:"),
        };
        RefKey::new(kind, instance, [prefix, NAME].concat(), Vec::new())
    }

    async fn push(self, server: &Server, instance: &str, root: Digest) {
        let instance_name = instance.to_owned();
        match self {
            OneFour => {
                let request = UpdateReferenceRequest {
                    instance_name,
                    ..update(&[NAME], root)
                };
                client(server).update_reference(request).await.unwrap();
            }
            OneSix => {
                let request = PushDirectoryRequest {
                    instance_name,
                    uris: vec![self.key(instance).uri],
                    root_directory_digest: Some(wire(root)),
                    ..Default::default()
                };
                pusher(server).push_directory(request).await.unwrap();
            }
        }
    }

    async fn pull(self, server: &Server, instance: &str) -> Result<reapi::Digest, Code> {
        let instance_name = instance.to_owned();
        let found = match self {
            OneFour => {
                let request = GetReferenceRequest {
                    instance_name,
                    ..get(NAME)
                };
                let found = client(server).get_reference(request).await;
                found.map(|response| response.into_inner().digest)
            }
            OneSix => {
                let request = FetchDirectoryRequest {
                    instance_name,
                    uris: vec![self.key(instance).uri],
                    ..Default::default()
                };
                let mut fetcher = FetchClient::new(server.channel.clone());
                let found = fetcher.fetch_directory(request).await;
                found.map(|response| response.into_inner().root_directory_digest)
            }
        };
        found.map(Option::unwrap).map_err(|status| status.code())
    }
}

/// Stores a tree that follows from a seed, and returns its root.
async fn build(server: &Server, seed: u64) -> Digest {
    let file = server.put(sample(seed, 10)).await;
    server.put(directory(&[file], &[])).await
}

async fn assert_all_pull(server: &Server, instance: &str, expected: Option<Digest>) {
    for version in [OneFour, OneSix] {
        let expected = expected.map(wire).ok_or(Code::NotFound);
        assert_eq!(
            version.pull(server, instance).await,
            expected,
            "{version:?}"
        );
    }
}

async fn rows(server: &Server) -> Vec<(RefKey, Ref)> {
    server.consensus.applied_refs(None, 9).await.unwrap()
}

async fn apply(server: &Server, command: Command) {
    let response = server.consensus.propose(command).await.unwrap();
    assert!(matches!(response, Response::Done { .. }), "{response:?}");
}

async fn remove_all(server: &Server) {
    let refs = rows(server).await.into_iter();
    let refs = refs.map(|(key, found)| (key, found.revision)).collect();
    let removal = Command::removal(refs, "", None);
    apply(server, removal).await;
}

async fn pin(server: &Server, key: RefKey) {
    let revision = server
        .consensus
        .applied_ref(&key)
        .unwrap()
        .unwrap()
        .revision;
    let until = None;
    let note = String::new();
    let refs = vec![(key, revision)];
    let pin = Some(Pin { until, note });
    apply(server, pin_refs(refs, pin)).await;
}

async fn block(server: &Server, key: RefKey, target: Digest) {
    let writer = "token:bad".into();
    let pushes = vec![(key, target)];
    let block = Some(Block { writer, at: 0 });
    apply(server, Command::BlockPushes { pushes, block }).await;
}

#[tokio::test]
async fn both_names_of_an_artifact_are_one_ref() {
    for [first, second] in BOTH_ORDERS {
        let server = Server::start().await;
        for (seed, version) in (1..).zip([first, second, first]) {
            let root = build(&server, seed).await;
            version.push(&server, "", root).await;
            assert_all_pull(&server, "", Some(root)).await;
            let keys = rows(&server).await.into_iter().map(|(key, _)| key);
            assert_eq!(Vec::from_iter(keys), [first.key("")]);
        }
        assert_all_pull(&server, "other", None).await;
        remove_all(&server).await;
        assert_all_pull(&server, "", None).await;
    }
}

#[tokio::test]
async fn a_pinned_or_immutable_artifact_is_not_replaced_under_its_other_name() {
    for [first, second] in BOTH_ORDERS {
        for is_pinned in [true, false] {
            let server = Server::start().await;
            let release = build(&server, 1).await;
            first.push(&server, "", release).await;
            if is_pinned {
                pin(&server, first.key("")).await;
            } else {
                let uri = second.key("").uri;
                let text =
                    format!("[[rule]]\nname = 'r'\nuri = '{uri}'\nkeep = '1y'\nimmutable = true");
                apply(&server, Command::SetRetention { text, replaces: 0 }).await;
            }
            second.push(&server, "", build(&server, 2).await).await;
            assert_all_pull(&server, "", Some(release)).await;
        }
    }
}

#[tokio::test]
async fn a_reverted_artifact_does_not_return_under_its_other_name() {
    for [first, second] in BOTH_ORDERS {
        let server = Server::start().await;
        let bad = build(&server, 1).await;
        let good = build(&server, 2).await;
        second.push(&server, "", bad).await;
        block(&server, first.key(""), bad).await;
        assert_all_pull(&server, "", None).await;

        remove_all(&server).await;
        second.push(&server, "", bad).await;
        assert_eq!(rows(&server).await, []);
        second.push(&server, "", good).await;
        second.push(&server, "", bad).await;
        assert_all_pull(&server, "", Some(good)).await;
    }
}

#[tokio::test]
async fn refs_that_an_earlier_release_stored_under_both_names_act_as_one() {
    for [first, second] in BOTH_ORDERS {
        let server = Server::start().await;
        let imported = build(&server, 1).await;
        let rebuilt = build(&server, 2).await;
        first.push(&server, "", imported).await;
        let value = rows(&server).await.remove(0).1.value;
        first.push(&server, "", rebuilt).await;
        let keys = vec![second.key("")];
        apply(&server, set_refs(keys, value)).await;
        assert_eq!(first.pull(&server, "").await, Ok(wire(rebuilt)));
        assert_eq!(second.pull(&server, "").await, Ok(wire(imported)));

        let release = build(&server, 3).await;
        first.push(&server, "", release).await;
        assert_all_pull(&server, "", Some(release)).await;
        pin(&server, second.key("")).await;
        first.push(&server, "", build(&server, 4).await).await;
        assert_all_pull(&server, "", Some(release)).await;
    }
}

#[tokio::test]
async fn an_instance_only_adds_to_its_fallback_under_either_name() {
    let rules = "[[rule]]\nwho = 'anyone'\nmay = 'push'\n\
                 [[instance]]\nname = 'mr'\nfallback = 'main'";
    for [first, second] in BOTH_ORDERS {
        let server = Server::with_rules(ApiConfig::default(), Settings::default(), rules).await;
        let own = build(&server, 1).await;
        let main = build(&server, 2).await;
        first.push(&server, "mr", own).await;
        assert_all_pull(&server, "mr", Some(own)).await;
        assert_all_pull(&server, "main", None).await;
        second.push(&server, "main", main).await;
        assert_all_pull(&server, "mr", Some(main)).await;
    }
}
