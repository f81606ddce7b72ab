//! Protects: calls are attributed to the right build, on one node and across nodes, and the log
//! stays within its limits.

use weir_core::testing::SimDisk;
use weir_proto::cluster::{
    BuildEntry,
    build_entry::{Cache, Outcome},
};

use super::*;

fn client(invocation: &str) -> BuildClient {
    BuildClient {
        identity: "token:ci".into(),
        invocation: invocation.into(),
        address: String::new(),
    }
}

fn record(log: &BuildLog, invocation: &str, at_ms: u64, noted: Noted) {
    log.record(Call {
        client: client(invocation),
        at_ms,
        noted,
        sent_bytes: 10,
        rejected: None,
        origin: &|| ("192.0.2.7".into(), "bazel 9".into()),
    });
}

fn entry(outcome: Outcome, name: &str) -> Noted {
    Noted {
        instance: Some(String::new()),
        entry: Some(BuildEntry {
            outcome: outcome.into(),
            name: name.into(),
            ..BuildEntry::default()
        }),
        ..Noted::default()
    }
}

fn probe() -> Noted {
    Noted {
        is_probe: true,
        ..Noted::default()
    }
}

fn detailed(log: &BuildLog, invocation: &str) -> Vec<Build> {
    let query = BuildQuery {
        client: Some(client(invocation)),
        ..BuildQuery::default()
    };
    log.read(&query).builds
}

/// Returns the numbers of hits, misses and pushes of each build.
fn counts(builds: &[Build]) -> Vec<[u64; 3]> {
    let counts = |build: &Build| [build.hits, build.misses, build.pushes];
    builds.iter().map(counts).collect()
}

#[test]
fn a_probe_or_a_pause_ends_a_build_unless_it_has_an_invocation_id() {
    for (invocation, expected) in [
        ("", vec![[0, 1, 1], [1, 0, 0], [1, 0, 0]]),
        ("1234", vec![[1, 1, 1]]),
    ] {
        let log = BuildLog::default();
        record(&log, invocation, 1, probe());
        record(&log, invocation, 2, entry(Outcome::Absent, "a"));
        record(&log, invocation, 3, entry(Outcome::Hit, "a"));
        record(&log, invocation, 4, entry(Outcome::Pushed, "a"));
        record(&log, invocation, 5, probe());
        record(&log, invocation, 6, entry(Outcome::Hit, "a"));
        record(&log, invocation, 7 + PAUSE_MS, entry(Outcome::Hit, "b"));
        let builds = detailed(&log, invocation);
        assert_eq!(counts(&builds), expected, "{invocation:?}");
        assert_eq!(merge(builds.clone()), builds);
    }
}

#[test]
fn a_build_that_used_two_nodes_is_one_and_the_next_run_another() {
    let nodes = [BuildLog::default(), BuildLog::default()];
    record(&nodes[0], "", 1_000, probe());
    record(&nodes[0], "", 1_001, entry(Outcome::Absent, "a"));
    record(&nodes[1], "", 60_000, entry(Outcome::Absent, "a"));
    record(&nodes[1], "", 61_000, entry(Outcome::Pushed, "a"));
    record(&nodes[0], "", 62_000, probe());
    record(&nodes[0], "", 62_001, entry(Outcome::Hit, "a"));
    let builds = merge(nodes.iter().flat_map(|log| detailed(log, "")).collect());
    assert_eq!(counts(&builds), [[0, 1, 1], [1, 0, 0]]);
    assert_eq!(builds[0].downloaded_bytes, 30);
}

#[test]
fn a_damaged_file_is_an_empty_log() {
    let disk = SimDisk::new();
    replace_file(&disk, Path::new(FILE), b"\x0a\x7fcut").unwrap();
    let read = BuildLog::load(&disk).read(&BuildQuery::default());
    assert_eq!(read, BuildRecords::default());
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_log_keeps_to_its_limits_and_drops_idle_clients_first() {
        let log = BuildLog::default();
        let name = |number: u64| format!("{number:0300}");
        for number in 0..3 * MAX_BUILDS as u64 {
            let invocation = number.to_string();
            record(&log, &invocation, number, entry(Outcome::Hit, "a"));
            record(&log, "busy", number, entry(Outcome::Absent, &name(number)));
        }
        assert_eq!(log.read(&BuildQuery::default()).builds.len(), MAX_BUILDS);
        let busy = detailed(&log, "busy").remove(0);
        assert_eq!(busy.misses, 3 * MAX_BUILDS as u64);
        assert_eq!(busy.entries.len() as u64, NAMES_PER_CLASS);

        for build in 0..30 {
            for number in 0..NAMES_PER_CLASS {
                let invocation = format!("large {build}");
                record(&log, &invocation, 0, entry(Outcome::Hit, &name(number)));
            }
        }
        let disk = SimDisk::new();
        log.save(&disk).unwrap();
        let saved = disk.open(Path::new(FILE)).unwrap().len().unwrap();
        assert!((MAX_BYTES / 2..MAX_BYTES).contains(&(saved as usize)));
        assert!(detailed(&log, "busy").is_empty());
        let loaded = BuildLog::load(&disk);
        assert_eq!(detailed(&loaded, "large 29"), detailed(&log, "large 29"));
        assert_eq!(loaded.0.lock().bytes, log.0.lock().bytes);
    }
}

#[test]
fn every_read_of_a_value_counts() {
    let log = BuildLog::default();
    for outcome in [Outcome::Absent, Outcome::Pushed, Outcome::Hit, Outcome::Hit] {
        let mut noted = entry(outcome, "/kv/ccache/a");
        noted.entry.as_mut().unwrap().set_cache(Cache::Values);
        record(&log, "", 1_000, noted);
    }
    let build = &detailed(&log, "")[0];
    assert_eq!((build.misses, build.pushes, build.hits), (1, 1, 2));
    assert_eq!(build.entries.len(), 3);
}

#[test]
fn buildstream_counts_elements_however_a_balancer_spreads_their_lookups() {
    let artifact = |name| format!("urn:fdc:buildstream.build:2020:artifact:os/{name}");
    let source = "urn:fdc:buildstream.build:2020:source:local/1".to_owned();
    let calls = [
        (Outcome::Absent, artifact("lib/strict")),
        (Outcome::Hit, artifact("lib/weak")),
        (Outcome::Absent, artifact("app/strict")),
        (Outcome::Absent, artifact("app/weak")),
        (Outcome::Absent, source.clone()),
        (Outcome::Pushed, source),
        (Outcome::Pushed, artifact("app/strong")),
    ];
    for spread in 0..1_usize << calls.len() {
        let nodes = [BuildLog::default(), BuildLog::default()];
        for (index, (outcome, name)) in calls.iter().enumerate() {
            let node = &nodes[(spread >> index) & 1];
            record(node, "", 1_000 + index as u64, entry(*outcome, name));
        }
        let builds = merge(nodes.iter().flat_map(|log| detailed(log, "")).collect());
        assert_eq!(counts(&builds), [[1, 1, 1]], "{spread:b}");
        assert_eq!(builds[0].sources, 2);
        assert_eq!(builds[0].projects, ["os"]);
        if spread == 0 {
            record(&nodes[0], "", 2_000, entry(Outcome::Denied, "secret"));
            assert_eq!(nodes[0].hits_and_lookups(), (1, 2));
        }
    }
}

#[tokio::test]
async fn a_start_on_one_node_ends_the_previous_build_on_all() {
    let nodes = [BuildLog::default(), BuildLog::default()];
    record(&nodes[0], "", 1_000, probe());
    record(&nodes[0], "", 1_001, entry(Outcome::Pushed, "a"));
    record(&nodes[1], "", 5_000, probe());
    nodes[0].note_starts(nodes[1].next_starts().await, 5_002);
    record(&nodes[1], "", 5_010, entry(Outcome::Absent, "a"));
    record(&nodes[0], "", 300_000, entry(Outcome::Pushed, "a"));
    let builds = merge(nodes.iter().flat_map(|log| detailed(log, "")).collect());
    assert_eq!(counts(&builds), [[0, 0, 1], [0, 1, 1]]);
    assert_eq!(builds[0].last_ms, 1_001);
}
