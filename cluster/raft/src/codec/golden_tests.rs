//! Compares the encoding of every value that Raft stores or sends with `golden.txt`.
//!
//! A line in that file must not change while its cluster version is supported, because the previous
//! release must be able to read what this one writes. Add new lines for a new field or variant.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    io,
    sync::Arc,
};

use openraft::{
    EntryPayload,
    raft::{
        AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
    },
};
use weir_core::{
    ClusterId, Digest, Epoch, Error, NodeId,
    disk::{Disk, read_exact_at},
    testing::SimDisk,
};
use weir_metadata::{
    BlobPurges, ChunkProof, ClusterState, ClusterVersion, Command, ContentHash, Document,
    EpochPlan, JoinKey, JoinToken, Member, MemberStatus, NewPin, Pin, PinId, Purges, ReadMode, Ref,
    RefFlags, RefKey, RefKind, RefValue, RequestId, ResultFilter, Retention, Settings, Share,
    archive::{
        ArchiveConfig, ArchiveId, ArchiveProgress, ArchiveStep, BackupId, CredentialSource, PackId,
        ScrubPosition,
        signing::{Signing, SigningKey, Trust},
    },
    client_tokens::{ClientToken, ClientTokens, Matches, Person, TokenEdit},
    damage::Damage,
    history::{Author, Description},
    legacy::Superseded,
    purges::ActionHash,
    push::{Block, Protection, Push, PushedName, Replacement},
    records::{MemoryRows, Row},
    refs::manifest::ArtifactParts,
    releases::PinBatch,
    retention::{Usage, UsageRow},
    testing::archive_config,
    upstreams::Upstream,
};

use super::{Codec, decode, encode};
use crate::{
    ref_store::Position,
    snapshot::{SnapshotHeader, Snapshots},
    state_changes::{self, StateChange},
    transport::messages::{AppendResponse, Candidacy},
    types::{
        CommittedLeaderId, Entry, LogId, Membership, Proposal, RaftNode, StoredMembership,
        TypeConfig, Vote,
    },
};

/// Checks that a value encodes to the bytes in `golden.txt`, and that those bytes decode again.
fn check<T: Codec + Debug>(name: &str, value: &T) {
    let bytes = encode(value);
    let line = format!("{name}: {}", bytes.escape_ascii());
    let mut stored = include_str!("golden.txt").lines();
    assert!(
        stored.any(|stored| stored == line),
        "golden.txt does not have this line:\n{line}"
    );
    assert_eq!(encode(&decode::<T>(&bytes).unwrap()), bytes, "{value:?}");
}

fn settings() -> Settings {
    Settings {
        replicas: 3,
        write_quorum: 2,
        lease_seconds: 60,
        ref_reads: ReadMode::Linearizable,
        ref_patience_ms: 5,
        initial_nodes: 1,
        auto_remove_seconds: 0,
        repair_bytes_per_second: 6,
        scrub_seconds: 7,
        compress_between_zones: false,
        build_reserve_percent: 0,
        index_only: vec!["t".into()],
        downloads: Settings::default().downloads,
    }
}

fn member() -> Member {
    Member {
        name: "n".into(),
        zone: "z".into(),
        host: "h".into(),
        weight: 4,
        peer_address: "p".into(),
        client_address: "c".into(),
        admin_address: "a".into(),
        status: MemberStatus::Active,
        boot: 7,
    }
}

fn key() -> RefKey {
    let qualifiers = vec![("q".into(), "v".into())];
    RefKey::new(RefKind::Directory, "i", "u", qualifiers)
}

fn value() -> RefValue {
    RefValue {
        digest: Digest {
            hash: [0xab; 32],
            size: 5,
            ..Digest::EMPTY
        },
        manifest: None,
        index_only: true,
        expire_at: Some(8),
        pushed_at: 9,
        pushed_by: "w".into(),
    }
}

fn join_token() -> JoinToken {
    JoinToken {
        key: JoinKey([0xcd; 32]),
        expires_at: 8,
        uses: 4,
        nodes: [NodeId(2)].into(),
    }
}

fn pin() -> Pin {
    Pin {
        until: Some(8),
        note: "n".into(),
    }
}

fn results() -> ResultFilter {
    ResultFilter {
        instance: Some("i".into()),
        written_by: "b".into(),
        since: Some(1),
        until: Some(2),
        actions: vec![ActionHash([0xab; 32])],
    }
}

fn retention() -> Retention {
    let row = UsageRow {
        name: "n".into(),
        refs: 1,
        bytes: 2,
    };
    Retention {
        rules: Document {
            text: "r".into(),
            revision: 6,
        },
        pass: 1,
        reached: BTreeMap::from([(NodeId(2), 1)]),
        changed: 6,
        covered: 5,
        usage: Usage {
            at: 9,
            rules: vec![row.clone()],
            instances: vec![row.clone()],
            parts: vec![row],
        },
        ..Retention::default()
    }
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

#[test]
fn commands_stay_as_they_are() {
    let cluster = ClusterId(1);
    let id = NodeId(2);
    let version = ClusterVersion(1);
    let keys = vec![key()];
    let refs = vec![(key(), 4)];
    let [peer_address, client_address, admin_address] = ["p", "c", "a"].map(String::from);
    let commands = [
        Command::InitCluster {
            cluster,
            version,
            settings: settings(),
            access: "r".into(),
        },
        Command::from(Superseded::SetRefs {
            keys,
            value: value(),
        }),
        Command::RemoveRefs {
            refs: refs.clone(),
            why: String::new(),
            unless_pinned_at: None,
        },
        Command::RemoveRefs {
            refs,
            why: "w".into(),
            unless_pinned_at: None,
        },
        Command::AddMember {
            id,
            member: member(),
        },
        Command::Announce {
            id,
            peer_address,
            client_address,
            admin_address,
            boot: 7,
            known_boots: vec![5, 6],
        },
        Command::Activate { nodes: vec![id] },
        Command::Drain { id, on: true },
        Command::Remove { id, force: false },
        Command::Replace {
            old: id,
            id: NodeId(3),
            member: member(),
        },
        Command::Relabel {
            id,
            zone: "z".into(),
            host: "h".into(),
            weight: 4,
        },
        Command::HandedOff {
            id,
            epoch: Epoch(3),
        },
        Command::ChangeSettings {
            settings: settings(),
            replaces: None,
        },
        Command::SetAccess {
            text: "r".into(),
            replaces: 3,
        },
        Command::CreateJoinToken {
            name: 5,
            token: join_token(),
            now: 6,
        },
        Command::SpendJoinToken { name: 5, id },
        Command::RaiseVersion { version },
        Command::SetRetention {
            text: "r".into(),
            replaces: 3,
        },
        Command::from(Superseded::PinRefs {
            refs: vec![(key(), 4)],
            pin: Some(pin()),
        }),
        Command::TrimRefs {
            refs: vec![(key(), 4)],
            parts: ArtifactParts::BUILD_TREE | ArtifactParts::SOURCES,
            unless_pinned_at: None,
        },
        Command::RequestPass,
        Command::EndPass {
            pass: 1,
            changed: 3,
            nodes: [id].into(),
            usage: retention().usage,
        },
        Command::from(Superseded::PurgeResults { results: results() }),
        Command::RemoveRefs {
            refs: vec![(key(), 4)],
            why: "w".into(),
            unless_pinned_at: Some(6),
        },
        Command::TrimRefs {
            refs: vec![(key(), 4)],
            parts: ArtifactParts::BUILD_TREE | ArtifactParts::SOURCES,
            unless_pinned_at: Some(6),
        },
        Command::ChangeSettings {
            settings: settings(),
            replaces: Some(Box::new(settings())),
        },
        Command::RevokeJoinTokens,
        Command::from(Superseded::PushRefs {
            keys: vec![key()],
            value: value(),
            now: 6,
        }),
    ];
    for command in commands {
        check("command", &command);
    }
}

#[test]
fn blob_purges_stay_as_they_are() {
    let hashes = BTreeSet::from([ContentHash([0xab; 32])]);
    let purge = Command::PurgeBlob {
        hashes: hashes.clone(),
        at: 6,
    };
    let erased = Command::BlobsErased {
        id: NodeId(2),
        number: 1,
    };
    let mut state = snapshot_header().state;
    for command in [purge, erased] {
        check("command", &command);
        weir_metadata::apply(&mut state, &BTreeMap::new(), 7, command).unwrap();
    }
    check("state", &state);
    check("command", &Command::LiftPurges { hashes });
}

#[test]
fn purges_of_chunked_blobs_stay_as_they_are() {
    let purge = Command::PurgeChunkedBlobs {
        proof: None,
        search: 7,
        blobs: vec![BTreeSet::from([ContentHash([0xab; 32])])],
        list: Some(Digest {
            hash: [0xcd; 32],
            size: 32,
            ..Digest::EMPTY
        }),
        at: 6,
    };
    let mut state = snapshot_header().state;
    for command in [Command::BeginChunkSearch, purge, Command::BeginChunkSearch] {
        check("command", &command);
        weir_metadata::apply(&mut state, &BTreeMap::new(), 7, command).unwrap();
    }
    check("state", &state);
    check("command", &Command::EndChunkSearch { search: 7 });
}

#[test]
fn named_pins_stay_as_they_are() {
    let mut row = Ref::new(value(), 3);
    let [id, of_operator] = ["w", ""].map(|owner| PinId {
        name: "a".into(),
        owner: owner.into(),
    });
    row.set_pin(id.clone(), pin());
    row.set_pin(of_operator, pin());
    check("row", &row);
    let refs = vec![(key(), 4)];
    check(
        "command",
        &Command::RemovePin {
            refs: refs.clone(),
            id: id.clone(),
        },
    );
    let pin = pin();
    let force = true;
    let new = NewPin { id, pin, force };
    check("command", &Command::AddPin { refs, new, now: 6 });
}

#[test]
fn upstreams_and_downloads_stay_as_they_are() {
    let text = |text: &str| Some(text.to_owned());
    let upstream = Upstream {
        storage_url: text("s"),
        instance: "i".into(),
        upstream_instance: text("j"),
        ca: text("c"),
        token_file: text("t"),
        cert_file: text("e"),
        key_file: text("k"),
        ..Upstream::new("u")
    };
    let name = "n".into();
    let upstream = Some(Box::new(upstream));
    let mut state = snapshot_header().state;
    let set = Command::SetUpstream { name, upstream };
    check("command", &set);
    weir_metadata::apply(&mut state, &BTreeMap::new(), 7, set).unwrap();
    state
        .settings
        .downloads
        .allow
        .push("https://a.example".into());
    check("state", &state);
    let keys = vec![key()];
    let value = value();
    check(
        "command",
        &Command::from(Superseded::MirrorRefs {
            keys,
            value,
            now: 6,
        }),
    );
}

#[test]
fn the_archive_stays_as_it_is() {
    let mut state = snapshot_header().state;
    let path = "p".into();
    let profile = "d".into();
    let sources = [
        CredentialSource::Environment,
        CredentialSource::InstanceMetadata,
        CredentialSource::File { path, profile },
    ];
    let configure = |credentials| {
        let mut config = Box::new(archive_config(3));
        config.bucket.credentials = credentials;
        ArchiveStep::Configure { config }
    };
    for step in [CredentialSource::WebIdentity, CredentialSource::Container].map(configure) {
        check("command", &Command::ChangeArchive { step });
    }
    let round = 7;
    let packs = vec![PackId(1), PackId(2)];
    let progress = Box::new(ArchiveProgress {
        error: Some("e".into()),
        ..ArchiveProgress::default()
    });
    let steps = [
        ArchiveStep::Request,
        ArchiveStep::Begin,
        ArchiveStep::Retire {
            round: Some(round),
            packs,
            at: 6,
        },
        ArchiveStep::Forget {
            packs: vec![PackId(1)],
        },
        ArchiveStep::Report { round, progress },
    ];
    for step in sources.map(configure).into_iter().chain(steps) {
        let command = Command::ChangeArchive { step };
        check("command", &command);
        weir_metadata::apply(&mut state, &BTreeMap::new(), round, command).unwrap();
    }
    check("state", &state);
    let refs = vec![(key(), 4)];
    let archive = ArchiveId(3);
    let step = ArchiveStep::Remove { pass: Some(1) };
    for command in [
        Command::ChangeArchive { step },
        Command::UnarchiveRefs {
            refs: refs.clone(),
            round,
            now: 6,
        },
        Command::ArchiveRefs {
            refs,
            archive,
            round: Some(round),
        },
    ] {
        check("command", &command);
    }
    let mut row = Ref::new(value(), 3);
    row.archive = Some(archive);
    check("row", &row);
}

#[test]
fn deletion_proofs_stay_as_they_are() {
    let blob = value().digest;
    let hashes = BTreeSet::from([ContentHash([0xab; 32])]);
    let step = |step| Command::ChangeArchive { step };
    let config = Box::new(ArchiveConfig {
        scrub_bytes: Some(4),
        ..archive_config(1)
    });
    let progress = Box::new(ArchiveProgress {
        pinned: 3,
        undeleted: Some("u".into()),
        purge_remains: Some((1, "p".into())),
        ..ArchiveProgress::default()
    });
    let position = ScrubPosition {
        pack: PackId(1),
        bytes: 2,
        at: 3,
    };
    let backup = BackupId {
        sequence: 3,
        token: 4,
    };
    let commands = [
        step(ArchiveStep::Configure { config }),
        step(ArchiveStep::Begin),
        step(ArchiveStep::Settle { sequence: 2 }),
        step(ArchiveStep::Reserve { round: 7, backup }),
        step(ArchiveStep::Scrubbed { position }),
        step(ArchiveStep::Report { round: 7, progress }),
        Command::ReportDamage {
            damaged: vec![(key(), Damage { revision: 3, blob })],
            healed: vec![key()],
        },
        Command::PurgeResultsAt {
            results: results(),
            at: 6,
        },
        Command::PurgeBlob {
            hashes: BTreeSet::from([ContentHash([0xcd; 32])]),
            at: 6,
        },
        Command::BeginChunkSearch,
        Command::PurgeChunkedBlobs {
            search: 7,
            blobs: vec![hashes],
            list: None,
            at: 6,
            proof: Some(ChunkProof {
                pinned: 5,
                chunks: Some(blob),
            }),
        },
    ];
    let mut state = snapshot_header().state;
    (state.version, state.retention.pinned) = (ClusterVersion(9), 5);
    for command in commands {
        check("command", &command);
        let effects = weir_metadata::apply(&mut state, &BTreeMap::new(), 7, command);
        assert!(effects.unwrap().changed);
    }
    check("state", &state);
    check(
        "row",
        &Ref {
            pinned: 5,
            ..Ref::new(value(), 3)
        },
    );
}

#[test]
fn releases_and_the_history_stay_as_they_are() {
    let push = |target: &[u8], flags| {
        let protection = Some(Protection::Retained);
        let lost = Some(3);
        Command::Publish(Push {
            names: vec![PushedName {
                key: key(),
                flags,
                protection,
                lost,
            }],
            value: RefValue {
                digest: Digest::of(target),
                ..value()
            },
            now: 0,
            address: "a".into(),
        })
    };
    let recorded = |description, command| Command::Recorded {
        author: Author {
            identity: "i".into(),
            address: "a".into(),
        },
        at: 6,
        description,
        command: Box::new(command),
    };
    let id = PinId {
        name: "n".into(),
        owner: "i".into(),
    };
    let commands = [
        Command::ReplaceRefs {
            refs: vec![Replacement {
                key: key(),
                expected: None,
                with: Some(Ref::new(value(), 3)),
            }],
            why: "w".into(),
            now: 0,
        },
        push(b"good", RefFlags::empty()),
        push(b"good", RefFlags::empty()),
        push(b"bad", RefFlags::FAILED),
        Command::UpgradeRefs {
            refs: vec![(key(), 7, RefFlags::all() - RefFlags::OVER_LIMIT)],
        },
        recorded(
            None,
            Command::AddPin {
                refs: vec![(key(), 7)],
                new: NewPin {
                    id,
                    pin: pin(),
                    force: false,
                },
                now: 0,
            },
        ),
        recorded(Some(Description::default()), Command::Note),
        Command::BlockPushes {
            pushes: vec![(key(), value().digest)],
            block: Some(Block {
                writer: "w".into(),
                at: 6,
            }),
        },
    ];
    let mut state = snapshot_header().state;
    let mut rows = MemoryRows::default();
    state.version = ClusterVersion(12);
    for command in commands.clone() {
        rows.write(&weir_metadata::apply(&mut state, &rows, 7, command).unwrap());
    }
    check("commands", &Vec::from(commands));
    check("state", &state);
    check("row", &rows.refs[&key()]);
    let batch = PinBatch {
        pins: vec![(PinId::default(), pin())],
        refs: vec![(key(), 7, vec![0])],
    };
    check("command", &Command::RestorePins { batch, now: 6 });
    let mut trust = Trust::only([1; 32].into());
    trust.add_former(&[2; 32].into(), 3);
    trust.add_unsigned("n", "c");
    let signing = Box::new(Signing {
        key: Some(SigningKey([0xcd; 32])),
        trust,
        rejected: BTreeMap::from([("r".into(), true)]),
        revision: 4,
    });
    let step = ArchiveStep::ChangeSigning { signing };
    check("command", &Command::ChangeArchive { step });
    check("records", &Vec::from_iter(rows.records));
}

#[test]
fn client_tokens_stay_as_they_are() {
    let claims = [("g".into(), vec!["v".into()])].into();
    let token = std::sync::Arc::new(ClientToken {
        sha256: "h".into(),
        created_at: 1,
        expires_at: Some(2),
        role: Some("r".into()),
        person: Some(Person {
            issuer: "i".into(),
            subject: "s".into(),
            claims,
            ..Person::default()
        }),
    });
    let edit = TokenEdit {
        remove: vec!["a".into()],
        add: [("b".into(), token.clone())].into(),
    };
    let tokens = ClientTokens {
        by_name: edit.add.clone().into(),
        last_used: BTreeMap::from([("b".into(), 3)]).into(),
        ..ClientTokens::default()
    };
    let commands = [
        Command::EditTokens {
            edit,
            rules: Some("t".into()),
            replaces: 4,
        },
        Command::SignIn {
            name: "c".into(),
            token,
            checklist: None,
        },
        Command::TokensUsed {
            uses: vec![("b".into(), Some(5)), ("a".into(), None)],
        },
    ];
    commands
        .iter()
        .for_each(|command| check("command", command));
    check(
        "state",
        &ClusterState {
            client_tokens: tokens,
            ..snapshot_header().state
        },
    );
}

#[test]
fn the_encoding_of_checklists_is_stable() {
    let checklist = Arc::new(BTreeMap::from([("g".into(), vec!["v".into()])]));
    let token = Arc::new(ClientToken {
        person: Some(Person {
            unverified_email: Some("e".into()),
            matches: Some(Matches {
                checklist: 1,
                bits: vec![2],
            }),
            ..Person::default()
        }),
        ..ClientToken::default()
    });
    let mut state = snapshot_header().state;
    let checklists = &mut state.client_tokens.checklists;
    checklists.insert(1, Arc::clone(&checklist));
    state.client_tokens.by_name = BTreeMap::from([("c".into(), Arc::clone(&token))]).into();
    let command = Command::SignIn {
        name: "c".into(),
        token,
        checklist: Some(checklist),
    };
    check("command", &command);
    check("state", &state);
}

#[test]
fn the_encoding_of_expired_requests_is_stable() {
    check("command", &Command::ExpireRequests { before: 5 });
    let state = ClusterState {
        first_request: 5,
        ..snapshot_header().state
    };
    check("state", &state);
}

#[test]
fn the_encoding_of_adopted_majorities_is_stable() {
    check("command", &Command::AdoptMajorities);
    let state = ClusterState {
        majorities_since: Some(Epoch(3)),
        ..snapshot_header().state
    };
    check("state", &state);
}

#[test]
fn the_encoding_of_retained_refs_is_stable() {
    let refs = vec![(key(), 7)];
    check("command", &Command::RetainRefs { refs });
}

#[test]
fn messages_stay_as_they_are() {
    let vote = Vote::new(3, 9);
    let last = Some(log_id(2, 5));
    let request = VoteRequest::<TypeConfig>::new(vote, last);
    check("vote request", &Candidacy::from(request));
    let response = VoteResponse::<TypeConfig>::new(vote, last, true);
    check("vote response", &response);
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Proposal {
            request: RequestId(7),
            command: Command::Activate {
                nodes: vec![NodeId(1)],
            },
        }),
    ];
    let entries = payloads.map(|payload| Entry {
        log_id: log_id(2, 6),
        payload,
    });
    let request = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: last,
        entries: entries.into(),
        leader_commit: None,
    };
    check("append request", &request);
    for response in [
        AppendResponse::Success,
        AppendResponse::PartialSuccess(last),
        AppendResponse::Conflict,
        AppendResponse::HigherVote(vote),
    ] {
        check("append response", &response);
    }
    let request = TransferLeaderRequest::<TypeConfig>::new(vote, 4, last);
    check("transfer request", &request);
    check(
        "snapshot response",
        &SnapshotResponse::<TypeConfig>::new(vote),
    );
}

fn snapshot_header() -> SnapshotHeader {
    let voter = RaftNode {
        peer_address: "p".into(),
    };
    let membership = Membership::new(vec![[2].into()], BTreeMap::from([(2, voter)])).unwrap();
    let share = Share {
        zone: "z".into(),
        host: "h".into(),
        weight: 4,
    };
    let id = NodeId(2);
    let plan = EpochPlan {
        epoch: Epoch(3),
        replicas: 1,
        nodes: BTreeMap::from([(id, share)]),
        handed_off: [id].into(),
    };
    SnapshotHeader {
        position: Position {
            last: Some(log_id(4, 5)),
            membership: StoredMembership::new(Some(log_id(1, 1)), membership),
            checksum: None,
        },
        state: ClusterState {
            cluster: Some(ClusterId(1)),
            version: ClusterVersion(1),
            blocks: 0,
            client_tokens: ClientTokens::default(),
            first_request: 0,
            majorities_since: None,
            settings: settings(),
            members: BTreeMap::from([(id, member())]),
            removed: [NodeId(9)].into(),
            epochs: vec![plan],
            access: Document {
                text: "r".into(),
                revision: 6,
            },
            authority: weir_metadata::authority::Authority::default(),
            join_tokens: BTreeMap::from([(5, join_token())]),
            retention: Retention::default(),
            purges: Purges::default(),
            blob_purges: BlobPurges::default(),
            upstreams: BTreeMap::new(),
            archive: None,
        },
        recent: vec![(5, vec![(5, RequestId(7))])],
    }
}

#[test]
fn snapshots_stay_as_they_are_and_those_of_another_version_are_refused() {
    let header = snapshot_header();
    let row = Ref::new(value(), 3);
    check("snapshot header", &header);
    check("row", &row);
    let with_retention = ClusterState {
        retention: retention(),
        ..header.state.clone()
    };
    check("state", &with_retention);
    let mut purges = Purges::default();
    purges.add(4, results()).unwrap();
    let with_purges = ClusterState {
        purges,
        ..header.state.clone()
    };
    check("state", &with_purges);
    let mut changed = with_purges.clone();
    Arc::make_mut(&mut changed.client_tokens.last_used).insert("ci".into(), 6);
    let record = state_changes::record(&header.state, &changed, 5);
    check(
        "state change",
        &decode::<StateChange>(&record[8..]).unwrap(),
    );
    let mut stored = row.clone();
    stored.without = ArtifactParts::BUILD_TREE;
    stored.set_pin(PinId::default(), pin());
    check("row", &stored);
    let disk = SimDisk::new();
    let snapshots = Snapshots::open(Arc::new(disk.clone())).unwrap();
    let mut writer = snapshots.write(&header).unwrap();
    writer.push(Row::of_ref((key(), row.clone()))).unwrap();
    let written = writer.finish().unwrap();
    let written = snapshots.publish(&header.position, written).unwrap();
    let file = disk.open(&written.path).unwrap();
    let found = read_exact_at(&*file, written.len as usize, 0).unwrap();

    let refs = vec![(key(), row)];
    let mut expected = b"WEIRSNAP\x01\0\0\0".to_vec();
    for frame in [encode(&header), encode(&refs), Vec::new()] {
        expected.extend((frame.len() as u32).to_le_bytes());
        expected.extend(crc32c::crc32c(&frame).to_le_bytes());
        expected.extend(frame);
    }
    assert_eq!(found, expected);

    assert_eq!(snapshots.newest().unwrap().unwrap().1, header);
    file.write_at(&[9], 8).unwrap();
    let rejected = snapshots.newest().unwrap_err();
    assert_eq!(rejected.kind(), io::ErrorKind::Unsupported, "{rejected}");
}

/// Fields, commands and keyspaces added by a later version are never silently ignored.
#[test]
fn fields_commands_and_keyspaces_of_a_later_version_are_refused() {
    let row = encode(&Ref::new(value(), 3));
    let keyspace = row.windows(6).position(|at| at == [1, 1, 0, 0, 0, 0]);
    let mut kind = row.clone();
    kind[keyspace.unwrap()] = 9;
    // A map with one more field.
    let mut field = row;
    field[1] += 1;
    field.extend(b"\xa1n\x01");
    for row in [kind, field] {
        let rejected = decode::<Ref>(&row).unwrap_err();
        assert!(matches!(rejected, Error::Unsupported(_)), "{rejected}");
    }
    let command = encode(&Command::Activate { nodes: Vec::new() });
    let name = command.windows(8).position(|at| at == b"Activate").unwrap();
    let mut other = command;
    other[name] = b'a';
    let rejected = decode::<Command>(&other).unwrap_err();
    assert!(matches!(rejected, Error::Unsupported(_)), "{rejected}");
}
