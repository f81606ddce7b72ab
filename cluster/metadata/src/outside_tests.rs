//! Tests that a copy from an upstream never replaces a pushed or pinned ref, and that a round which
//! may rely on a retired pack cannot mark refs as archived.

use super::{
    archive::{ArchiveId, ArchiveStep, MAX_RETIRED_PACKS, PackId},
    tests::{Machine, key, value},
    upstreams::{MAX_CONFIG_BYTES, MAX_UPSTREAMS, Upstream, identity},
    *,
};
use crate::{
    legacy::Superseded,
    testing::{
        archive_config,
        commands::{pin_refs, set_refs},
        set_archive,
    },
};

impl Machine {
    fn push(&mut self, uri: &str, text: &str) {
        let keys = vec![key(uri)];
        let value = value(text);
        self.done(set_refs(keys, value));
    }

    fn selected(&self, uri: &str) -> Vec<(RefKey, u64)> {
        vec![(key(uri), self.rows[&key(uri)].revision)]
    }

    fn pin_until(&mut self, uri: &str, until: u64) {
        let pin = Some(Pin {
            until: Some(until),
            note: String::new(),
        });
        let refs = self.selected(uri);
        self.done(pin_refs(refs, pin));
    }

    /// Starts an archiving round and returns its number.
    fn begin_round(&mut self) -> u64 {
        self.done(step(ArchiveStep::Begin));
        self.state.archive.as_ref().unwrap().round
    }

    fn is_archived(&self, uri: &str) -> bool {
        self.state.is_archived(&self.rows[&key(uri)])
    }
}

fn step(step: ArchiveStep) -> Command {
    Command::ChangeArchive { step }
}

fn mirror(uris: &[&str], text: &str, now: u64) -> Command {
    let value = RefValue {
        pushed_by: identity("sdk"),
        ..value(text)
    };
    let keys = uris.iter().map(|uri| key(uri)).collect();
    Command::from(Superseded::MirrorRefs { keys, value, now })
}

fn set_upstream(name: &str, upstream: Upstream) -> Command {
    let name = name.into();
    let upstream = Some(Box::new(upstream));
    Command::SetUpstream { name, upstream }
}

fn archive(refs: Vec<(RefKey, u64)>, round: u64) -> Command {
    Command::ArchiveRefs {
        refs,
        archive: ArchiveId(1),
        round: Some(round),
    }
}

fn retire(round: Option<u64>, packs: std::ops::Range<u64>, at: u64) -> Command {
    let packs = packs.map(PackId).collect();
    step(ArchiveStep::Retire { round, packs, at })
}

/// Creates a cluster with archive 1 and the ref `a`.
fn with_archive() -> Machine {
    let mut machine = Machine::founded();
    machine.done(set_archive(archive_config(1)));
    machine.push("a", "first");
    machine
}

#[test]
fn a_mirrored_ref_replaces_only_an_unpinned_mirrored_one() {
    let mut machine = Machine::founded();
    machine.push("pushed", "old");
    machine.done(mirror(&["copied", "pinned", "pin ended"], "old", 0));
    machine.pin_until("pinned", 100);
    machine.pin_until("pin ended", 10);
    let uris = ["pushed", "pinned", "pin ended", "copied", "absent"];
    machine.done(mirror(&uris, "new", 50));
    let is_new = uris.map(|uri| machine.rows[&key(uri)].value.digest == value("new").digest);
    assert_eq!(is_new, [false, false, true, true, true]);
}

#[test]
fn upstreams_have_limits() {
    let mut machine = Machine::founded();
    let small = || Upstream::new("grpc://a.example");
    machine.rejected(set_upstream("a b", small()));
    machine.rejected(set_upstream(
        "a",
        Upstream::new("x".repeat(MAX_CONFIG_BYTES + 1)),
    ));
    for number in 0..MAX_UPSTREAMS {
        machine.done(set_upstream(&number.to_string(), small()));
    }
    assert!(
        machine
            .rejected(set_upstream("a", small()))
            .contains("limit")
    );
    machine.done(set_upstream("0", small()));
}

#[test]
fn a_round_decides_nothing_once_it_is_superseded() {
    let superseding = [
        step(ArchiveStep::Begin),
        retire(None, 0..1, 5),
        set_archive(archive_config(1)),
    ];
    for command in superseding {
        let mut machine = with_archive();
        let round = machine.begin_round();
        let refs = machine.selected("a");
        machine.done(command);
        machine.rejected(archive(refs.clone(), round));
        machine.rejected(retire(Some(round), 1..2, 5));
        machine.rejected(Command::UnarchiveRefs {
            refs: refs.clone(),
            round,
            now: 0,
        });
        let round = machine.begin_round();
        machine.done(archive(refs, round));
        assert!(machine.is_archived("a"));
    }
}

#[test]
fn only_the_content_that_was_written_counts_as_archived() {
    let mut machine = with_archive();
    let round = machine.begin_round();
    let written = machine.selected("a");
    machine.push("a", "second");
    machine.done(archive(written, round));
    assert!(!machine.is_archived("a"));

    machine.done(archive(machine.selected("a"), round));
    assert!(machine.is_archived("a"));
    machine.push("a", "third");
    assert!(!machine.is_archived("a"));

    machine.done(archive(machine.selected("a"), round));
    machine.done(set_archive(archive_config(2)));
    assert!(!machine.is_archived("a"));
}

#[test]
fn a_ref_that_was_pinned_meanwhile_is_not_released() {
    let mut machine = with_archive();
    let round = machine.begin_round();
    let refs = machine.selected("a");
    machine.done(archive(refs.clone(), round));
    machine.pin_until("a", 100);
    for (now, stays) in [(50, true), (101, false)] {
        let refs = refs.clone();
        machine.done(Command::UnarchiveRefs { refs, round, now });
        assert_eq!(machine.is_archived("a"), stays, "at {now}");
    }
}

#[test]
fn retired_packs_are_bounded_and_their_grace_period_never_restarts() {
    let mut machine = with_archive();
    let round = Some(machine.begin_round());
    machine.done(retire(round, 0..MAX_RETIRED_PACKS as u64, 5));
    machine.done(retire(round, 0..1, 9));
    let retired = &machine.state.archive.as_ref().unwrap().retired;
    assert_eq!(retired[&PackId(0)], 5);
    machine.rejected(retire(round, u64::MAX - 1..u64::MAX, 9));
}
