//! Protects: a pin either protects its refs or fails immediately, pins of several releases are
//! independent, and all of them survive a backup.

mod releases;

use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Code, Status};
use weir_core::{ClusterId, Digest, NodeId, blob::put_bytes, clock::unix_now};
use weir_metadata::{
    ClusterVersion, Command, Pin, RefKey, RefKind, Settings,
    consensus::Consensus,
    refs::rows::pins_of_row,
    retention::UsageRow,
    testing::{MemoryConsensus, commands::pin_refs},
};
use weir_proto::cluster::{AddPinRequest, PinOutcome, RefFilter, RefRow, RemovePinsRequest};

use super::{Cluster, assert_rejected, member, refs::push};
use crate::refs::pins::Actor;

const ARTIFACT: &str = "urn:fdc:buildstream.build:2020:artifact:";

pub(super) fn by_uri(uri: &str) -> RefFilter {
    RefFilter {
        uri: uri.into(),
        ..RefFilter::default()
    }
}

/// Returns a request for a pin that expires in `seconds`, or never if that is 0.
pub(super) fn pin(uri: &str, name: &str, seconds: u64) -> AddPinRequest {
    AddPinRequest {
        filter: Some(by_uri(uri)),
        name: name.into(),
        until: if seconds == 0 {
            0
        } else {
            unix_now() + seconds
        },
        ..AddPinRequest::default()
    }
}

pub(super) fn unpin(name: &str) -> RemovePinsRequest {
    RemovePinsRequest {
        name: name.into(),
        ..RemovePinsRequest::default()
    }
}

impl Cluster {
    /// Adds refs, each given as `(instance, URI)`, whose blob is on all nodes.
    pub(super) async fn with_refs(self, refs: &[(&str, &str)]) -> Self {
        for store in self.stores.values() {
            put_bytes(store, "built".into()).await.unwrap();
        }
        for (instance, uri) in refs {
            push(&self, "token:ci", 100, instance, uri).await;
        }
        self
    }

    /// Creates a one-node cluster whose upgrade to this version is not finalized.
    pub(super) async fn before_finalize(version: ClusterVersion) -> Self {
        let id = NodeId(1);
        let consensus = MemoryConsensus::empty(id);
        let init = Command::InitCluster {
            cluster: ClusterId(1),
            version: ClusterVersion(version.0 - 1),
            settings: Settings::default(),
            access: String::new(),
        };
        let member = member(1);
        let nodes = vec![id];
        let add = Command::AddMember { id, member };
        for command in [init, add, Command::Activate { nodes }] {
            consensus.propose(command).await.unwrap();
        }
        Self::on(consensus, 1)
    }

    pub(super) async fn pin(&self, request: AddPinRequest) -> Result<Vec<PinOutcome>, Status> {
        let outcomes = self.admin.refs.add_pin(request, Actor::Operator).await?;
        outcomes.try_collect().await
    }

    pub(super) async fn unpin(&self, request: RemovePinsRequest) -> Vec<PinOutcome> {
        let outcomes = self
            .admin
            .refs
            .remove_pins(request, Actor::Operator, false)
            .await;
        outcomes.unwrap().try_collect().await.unwrap()
    }

    async fn list(&self) -> Vec<RefRow> {
        self.rows(by_uri("")).await.unwrap()
    }

    /// Returns each ref with its pins, formatted as `URI NAME/OWNER …`.
    pub(super) async fn pins(&self) -> Vec<String> {
        let text = |row: &RefRow| {
            let pins = pins_of_row(row).into_iter();
            pins.fold(row.uri.clone(), |text, pin| {
                format!("{text} {}/{}", pin.name, pin.owner)
            })
        };
        self.list().await.iter().map(text).collect()
    }
}

/// Creates a cluster with two releases that share `urn:4.2+4.3`.
async fn two_releases() -> Cluster {
    let refs = [("", "urn:4.2"), ("", "urn:4.2+4.3"), ("", "urn:4.3")];
    let cluster = Cluster::of(3, 3, 2).with_refs(&refs).await;
    cluster.pin(pin("urn:4.2*", "4.2", 0)).await.unwrap();
    cluster.pin(pin("*4.3", "4.3", 3_600)).await.unwrap();
    cluster
}

#[tokio::test]
async fn removing_the_pin_of_one_release_leaves_the_other_whole() {
    let cluster = two_releases().await;
    let all = ["urn:4.2 4.2/", "urn:4.2+4.3 4.2/ 4.3/", "urn:4.3 4.3/"];
    assert_eq!(cluster.pins().await, all);
    cluster.unpin(unpin("")).await;
    assert_eq!(cluster.pins().await, all, "no name removes no named pin");
    assert!(!cluster.state().retention.is_pass_pending());

    cluster.unpin(unpin("4.3")).await;
    assert!(cluster.state().retention.is_pass_pending());
    let key = RefKey::new(RefKind::Blob, "", "urn:4.2+4.3", vec![]);
    let before = cluster.consensus.applied_ref(&key).unwrap();
    push(&cluster, "token:other", 200, "", &key.uri).await;
    cluster.remove_refs(by_uri("")).await.unwrap();
    assert_eq!(cluster.pins().await, ["urn:4.2 4.2/", "urn:4.2+4.3 4.2/"]);
    assert_eq!(cluster.consensus.applied_ref(&key).unwrap(), before);
}

#[tokio::test]
async fn pins_are_listed_and_selected_by_name_or_else_by_note() {
    let cluster = two_releases().await;
    let audit = AddPinRequest {
        note: "audit".into(),
        ..pin("urn:4.3", "", 0)
    };
    cluster.pin(audit).await.unwrap();
    let audit = ("", 1, 5, true);
    let old = ("4.2", 2, 5, true);
    let new = ("4.3", 2, 5, false);
    for (name, refs, expected) in [
        ("", 3, vec![audit, old, new]),
        ("4.*", 3, vec![old, new]),
        ("4.3", 2, vec![new]),
        ("audit", 1, vec![audit]),
        ("4", 0, vec![]),
    ] {
        let filter = RefFilter {
            pin: name.into(),
            ..RefFilter::default()
        };
        let rows = cluster.rows(filter.clone()).await.unwrap();
        assert_eq!(rows.len(), refs, "{name}");
        let listed = cluster.admin.refs.list_pins(filter, Actor::Operator).await;
        let listed: Vec<_> = listed.unwrap().try_collect().await.unwrap();
        let listed = listed.iter().map(|row| {
            let pin = row.pin.as_ref().unwrap();
            (&*pin.name, row.refs, row.bytes, pin.until == 0)
        });
        assert_eq!(listed.collect::<Vec<_>>(), expected, "{name}");
    }
}

#[tokio::test]
async fn the_outcome_tells_which_pin_stays() {
    let cluster = Cluster::of(1, 1, 1).with_refs(&[("", "urn:a")]).await;
    // Each case has the pin's duration and `force`, then whether a longer pin stays and whether
    // a pin is replaced.
    for (seconds, force, expected) in [
        (0, false, (false, false)),
        (3_600, false, (true, false)),
        (3_600, true, (false, true)),
        (7_200, false, (false, true)),
    ] {
        let request = AddPinRequest {
            force,
            ..pin("urn:a", "", seconds)
        };
        let until = if expected.0 { 0 } else { request.until };
        let outcome = cluster.pin(request).await.unwrap().remove(0);
        let told = (outcome.longer.is_some(), !outcome.removed.is_empty());
        assert_eq!((told, &*outcome.failure), (expected, ""), "{seconds}");
        assert_eq!(outcome.row.unwrap().kept_by, ["pins"]);
        assert_eq!(pins_of_row(&cluster.list().await[0])[0].until, until);
    }
}

#[tokio::test]
async fn a_pin_that_would_protect_nothing_or_has_a_bad_name_is_refused() {
    let cluster = Cluster::of(1, 1, 1).with_refs(&[("", "urn:a")]).await;
    let long = "n".repeat(257);
    for (name, note, until, why) in [
        ("", "", 1, "in the past"),
        ("4.*", "", 0, "not a valid name"),
        ("4.2\n", "", 0, "not a valid name"),
        (" 4.2", "", 0, "not a valid name"),
        (&long[..129], "", 0, "longer than 128"),
        ("4.2", &long, 0, "longer than 256"),
    ] {
        let request = AddPinRequest {
            note: note.into(),
            until,
            ..pin("*", name, 0)
        };
        assert_rejected(cluster.pin(request).await, Code::InvalidArgument, why);
    }
    assert_eq!(cluster.pins().await, ["urn:a"]);
}

#[tokio::test]
async fn only_whole_refs_are_pinned() {
    let cluster = Cluster::of(3, 3, 2).with_refs(&[("", "urn:whole")]).await;
    cluster.pin(pin("*", "", 0)).await.unwrap();
    for store in cluster.stores.values() {
        assert_eq!(store.pass_of(Digest::of(b"built")), 1);
        store.clear();
    }
    push(&cluster, "token:ci", 100, "", "urn:hole").await;
    let outcome = cluster.pin(pin("urn:hole", "", 0)).await.unwrap().remove(0);
    assert!(outcome.failure.starts_with("no node has its blob"));
    assert_eq!(cluster.pins().await, ["urn:hole", "urn:whole /"]);
}

#[tokio::test]
async fn a_pin_that_comes_too_late_is_not_answered_as_done() {
    let cluster = Cluster::of(3, 3, 2).with_refs(&[("", "urn:a")]).await;
    let selection = cluster
        .admin
        .refs
        .selection(by_uri(""), Actor::Operator)
        .await;
    let selection = selection.unwrap();
    let pages = cluster
        .admin
        .refs
        .pages(&selection, false)
        .try_concat()
        .await;
    push(&cluster, "token:ci", 200, "", "urn:a").await;
    let until = None;
    let note = String::new();
    let new = weir_metadata::NewPin {
        id: Default::default(),
        pin: Pin { until, note },
        force: false,
    };
    let pinned = cluster
        .admin
        .refs
        .pin_page(pages.unwrap(), &new, false, &selection);
    assert_rejected(pinned.await.map(drop), Code::Aborted, "pushed again");
}

#[tokio::test]
async fn a_pin_that_has_ended_protects_nothing() {
    let cluster = Cluster::of(3, 3, 2).with_refs(&[("", "urn:old")]).await;
    let (key, found) = cluster
        .consensus
        .applied_refs(None, 1)
        .await
        .unwrap()
        .remove(0);
    let until = Some(1);
    let note = "release".into();
    let refs = vec![(key, found.revision)];
    let pin = Some(Pin { until, note });
    let ended = pin_refs(refs, pin);
    cluster.consensus.propose(ended).await.unwrap();
    assert_eq!(cluster.pins().await, ["urn:old /"]);
    let pinned = RefFilter {
        pinned: Some(true),
        ..RefFilter::default()
    };
    assert_eq!(cluster.rows(pinned).await.unwrap(), []);
    // With a pin in the response, `weir ref rm` would say that the ref stays.
    let removed = cluster.remove_refs(by_uri("")).await.unwrap();
    assert_eq!(removed[0].pin, None);
    assert_eq!(cluster.list().await, []);
}

#[tokio::test]
async fn an_ambiguous_abbreviation_changes_nothing() {
    let uris = ["aaaaaaaa0", "aaaaaaaa1"].map(|key| format!("{ARTIFACT}p/app/{key:0<64}"));
    let refs = [("", &*uris[0]), ("team", &*uris[0]), ("", &*uris[1])];
    let cluster = Cluster::of(1, 1, 1).with_refs(&refs).await;
    let by_key = |key: &str| RefFilter {
        keys: vec![key.into()],
        ..RefFilter::default()
    };
    let request = |key| AddPinRequest {
        filter: Some(by_key(key)),
        ..AddPinRequest::default()
    };
    let before = cluster.list().await;
    let code = Code::InvalidArgument;
    let why = "aaaaaaaa is ambiguous";
    assert_rejected(cluster.pin(request("aaaaaaaa")).await, code, why);
    assert_rejected(cluster.remove_refs(by_key("aaaaaaaa")).await, code, why);
    assert_eq!(cluster.list().await, before);
    assert_eq!(cluster.pin(request("aaaaaaaa0")).await.unwrap().len(), 2);
}

#[tokio::test]
async fn a_restore_keeps_all_pins_or_at_least_the_longest() {
    let backup = two_releases().await.list().await;
    let mut of_last_release = backup.clone();
    of_last_release.iter_mut().for_each(|row| row.pins.clear());
    let named = ["urn:4.2 4.2/", "urn:4.2+4.3 4.2/ 4.3/", "urn:4.3 4.3/"];
    let unnamed = ["urn:4.2 /", "urn:4.2+4.3 /", "urn:4.3 /"];
    for (rows, expected) in [(&backup, named), (&of_last_release, unnamed)] {
        let cluster = Cluster::of(1, 1, 1).with_refs(&[]).await;
        let rows = stream::iter(rows.clone()).map(Ok);
        let done = cluster.admin.refs.restore_refs(rows).await.unwrap();
        assert_eq!(cluster.pins().await, expected);
        assert!(done.lost_pins.is_empty(), "{done:?}");
        assert_eq!(cluster.list().await[1].pin, Some(Default::default()));
    }
}

#[tokio::test]
async fn the_name_of_a_rule_reaches_the_metrics_escaped() {
    let cluster = Cluster::of(1, 1, 1);
    let mut usage = cluster.state().retention.usage.clone();
    usage.rules.push(UsageRow {
        name: "a\x1b[2J\r\n\"b".into(),
        ..UsageRow::default()
    });
    let text = weir_monitor::status::usage_text(&usage);
    let end = Command::EndPass {
        pass: 1,
        changed: 0,
        nodes: Default::default(),
        usage,
    };
    cluster.consensus.propose(end).await.unwrap();
    let mut view = cluster.admin.monitor.poller.view.clone();
    let has_ended = view.wait_for(|view| view.state().retention.pass == 1);
    drop(has_ended.await.unwrap());
    let page = super::figures::page(&cluster, &Default::default()).await;
    assert!(text.contains(r#"a\u001b[2J\u000d\u000a"b"#), "{text}");
    let label = r#"{rule="a\\u001b[2J\\u000d\\u000a\"b"}"#;
    assert!(page.contains(label), "{page}");
}
