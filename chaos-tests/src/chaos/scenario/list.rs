//! The table of all scenarios. The time limits assume an unoptimised build on a busy machine.

use std::time::Duration;

use super::{
    Limits, Plan, Reads, Scenario, Shape, Turn, Work,
    plan::Plan::{Calm, Random, Turns},
};

const fn shape(nodes: usize, zones: usize) -> Shape {
    Shape {
        nodes,
        zones,
        volume_bytes: 256 << 20,
        settings: &[],
        cluster: &[],
        has_random_replication: false,
        lease: None,
        refs: 0,
    }
}

const THREE: Shape = shape(3, 3);
const FIVE: Shape = shape(5, 3);

/// Five nodes in zones of unequal size, with replication settings chosen by the seed.
const FIVE_RANDOM: Shape = Shape {
    has_random_replication: true,
    ..FIVE
};

/// Six nodes in zones of equal size, with replication settings chosen by the seed.
const SIX_RANDOM: Shape = Shape {
    nodes: 6,
    ..FIVE_RANDOM
};

/// Two zones, one of which has a single node.
const TWO_ZONES: Shape = shape(3, 2);

/// Volumes large enough for the data that an optimised build accepts while nodes are being checked.
const LARGE_VOLUMES: Shape = Shape {
    volume_bytes: 4 << 30,
    ..THREE
};

/// Nodes whose memory budget is smaller than what a thousand clients send at once.
const CROWDED: Shape = Shape {
    settings: &["api.memory_bytes=16777216"],
    ..LARGE_VOLUMES
};

/// Nodes that truncate the Raft log so often that a returning node needs a snapshot.
const SNAPSHOTS: Shape = Shape {
    settings: &["raft.snapshot_entries=50"],
    ..THREE
};

/// Most of the blobs over 1 MiB are stored as chunks, which they share with each other. Scenarios of this
/// shape outlast the 15 seconds after which nodes begin to compress.
const CHUNKED: Shape = Shape {
    settings: &["api.chunk_above_bytes=2097152"],
    volume_bytes: 512 << 20,
    ..shape(4, 3)
};

/// A cluster that holds the refs of several weeks of builds.
const MILLION_REFS: Shape = Shape {
    settings: &["raft.snapshot_entries=300"],
    refs: 1_000_000,
    ..LARGE_VOLUMES
};

/// Stores that a run can fill, and leases that expire during the run.
const SMALL: Shape = Shape {
    settings: &[
        "store.capacity=33554432",
        "log.filter=info,openraft=error,openraft::raft::api::management=off,weir_store=debug,weir_daemon::allocator=debug",
    ],
    lease: Some(60),
    ..FIVE
};

/// Stores and caches that a long run fills within minutes, in addition to the builds that it
/// retains. Nodes take a snapshot every few minutes.
const LASTING: Shape = Shape {
    volume_bytes: 1 << 30,
    settings: &[
        "store.capacity=268435456",
        "raft.snapshot_entries=3000",
        "api.chunk_above_bytes=1572864",
        "node.memory_limit=268435456",
    ],
    ..SMALL
};

const ALL: Work = Work {
    refs: 40.0,
    fetches: 0.6,
    names: 40,
    blobs: 8.0,
    blob_bytes: 256 << 10,
    artifacts: 6.0,
    presence: 4.0,
    results: 10.0,
    builds: false,
    reads: Reads::Confirmed,
};

/// All workloads, in a cluster whose nodes serve without a quorum.
const ALL_AVAILABLE: Work = Work {
    reads: Reads::Available,
    ..ALL
};

const REFS: Work = Work {
    refs: 300.0,
    blobs: 0.0,
    artifacts: 0.0,
    presence: 0.0,
    results: 0.0,
    reads: Reads::Linearizable,
    ..ALL
};

/// Refs plus some blobs, so that there is data to read.
const REFS_AND_READS: Work = Work { blobs: 4.0, ..REFS };

/// Refs at a lower rate, because each push brings the next snapshot closer.
const FEW_REFS: Work = Work { refs: 80.0, ..REFS };

const BLOBS: Work = Work {
    refs: 10.0,
    blobs: 20.0,
    artifacts: 0.0,
    ..ALL
};

/// Blobs up to a size at which they get their own file.
const LARGE: Work = Work {
    blob_bytes: 4 << 20,
    ..BLOBS
};

/// A workload small enough that a new node soon has all of its data.
const LITTLE: Work = Work {
    refs: 5.0,
    blobs: 8.0,
    blob_bytes: 32 << 10,
    artifacts: 0.0,
    presence: 10.0,
    ..ALL
};

/// Blobs of which about half get their own file.
const FILES: Work = Work {
    refs: 0.0,
    blobs: 20.0,
    blob_bytes: 4 << 20,
    artifacts: 0.0,
    presence: 0.0,
    results: 0.0,
    ..ALL
};

/// A workload that constantly fetches names that have not been pushed yet.
const NEW_NAMES: Work = Work {
    names: 400,
    reads: Reads::Confirmed,
    ..REFS
};

const ARTIFACTS: Work = Work {
    refs: 0.0,
    blobs: 0.0,
    artifacts: 20.0,
    ..ALL
};

const BUILDS: Work = Work {
    artifacts: 2.0,
    builds: true,
    ..ARTIFACTS
};

/// A constant stream of new content, most of which is never read again.
const FILLING: Work = Work {
    refs: 10.0,
    blobs: 3.0,
    artifacts: 25.0,
    presence: 0.0,
    ..ALL
};

/// Less new content than `FILLING`, so that leases expire before stores are full. It includes real
/// builds, and blobs that get their own file or are chunked.
const EVERYDAY: Work = Work {
    blobs: 1.0,
    blob_bytes: 2 << 20,
    artifacts: 10.0,
    builds: true,
    ..FILLING
};

const fn limits(reads: u64, pushes: u64) -> Limits {
    Limits {
        reads: Some(Duration::from_secs(reads)),
        pushes: Some(Duration::from_secs(pushes)),
        pace: None,
        settled: Duration::from_secs(90),
        elections: None,
        slowest_push: None,
        restart: None,
    }
}

/// Limits for the loss of one node, during which the others respond.
const ONE: Limits = limits(6, 15);

/// Limits for the loss of the leader: blob reads continue, and refs wait for an election.
const LEADER: Limits = limits(6, 20);

/// Limits for scenarios in which all nodes stay available.
const NONE: Limits = limits(3, 6);

/// Limits for scenarios in which all nodes stay available, but one is slow.
const SLOW: Limits = Limits {
    pace: Some(0.8),
    ..limits(4, 8)
};

/// Limits for faults that may leave no majority while they last.
const ANY: Limits = Limits {
    reads: None,
    pushes: None,
    pace: None,
    settled: Duration::from_secs(120),
    elections: None,
    slowest_push: None,
    restart: None,
};

/// Limits for full stores, which must accept pushes less than one lease after all nodes lost power.
/// Before the power cut, they correctly reject uploads until their first leases end.
const FULL: Limits = Limits {
    restart: Some(Duration::from_secs(25)),
    ..ANY
};

macro_rules! turns {
    ($times:literal: $([$($fault:literal),+] $hold:literal),+) => {
        Turns {
            turns: &[$(Turn { faults: &[$($fault),+], hold_ms: $hold }),+],
            times: $times,
        }
    };
}

const fn scenario(
    name: &'static str,
    rows: &'static [u8],
    (shape, work, limits): (Shape, Work, Limits),
    plan: Plan,
    about: &'static str,
) -> Scenario {
    Scenario {
        name,
        about,
        rows,
        shape,
        work,
        plan,
        limits,
        shown_by: &[],
    }
}

/// Transient faults, which leave all copies in place.
const TRANSIENT: &[&str] = &[
    "kill",
    "kill-leader",
    "stop",
    "stop-leader",
    "pause",
    "pause-leader",
    "flap",
    "power-cut",
    "power-cut-leader",
    "isolate",
    "leader-alone",
    "deaf",
    "mute",
    "ring",
    "bridge",
    "delay",
    "loss",
    "duplicate",
    "reorder",
    "rate",
    "names",
    "disk-full",
    "read-only",
];

/// Faults that every process survives, so that a leak would show. None cuts a node off from only
/// its peers, because a pull in progress through that node could fail.
const NON_FATAL: &[&str] = &[
    "pause",
    "pause-leader",
    "delay",
    "loss",
    "duplicate",
    "reorder",
    "rate",
];

/// All scenarios.
#[rustfmt::skip]
pub static SCENARIOS: &[Scenario] = &[
    scenario("calm", &[], (THREE, ALL, NONE), Calm { hold_ms: 4000 },
        "no faults and no delays"),
    scenario("calm-linearizable", &[], (FIVE, REFS, NONE), Calm { hold_ms: 4000 },
        "no faults; ref reads are linearizable"),
    scenario("bad-clients", &[36], (THREE, LARGE, NONE), Calm { hold_ms: 5000 },
        "uploads are interrupted, resumed, forged, or duplicated across nodes"),

    scenario("kill-any", &[1], (THREE, ALL, ONE), turns!(2: ["kill"] 1500),
        "nodes are killed and restarted one at a time"),
    scenario("kill-leader", &[2], (FIVE, REFS, LEADER), turns!(3: ["kill-leader"] 1000),
        "the leader is killed; ref reads are linearizable"),
    scenario("kill-leaders", &[2], (FIVE, REFS_AND_READS, LEADER), turns!(10: ["kill-leader"] 2500),
        "the leader is killed repeatedly, each time after pushes have resumed"),
    scenario("kill-leader-available", &[2], (THREE, ALL_AVAILABLE, LEADER), turns!(2: ["kill-leader"] 1000),
        "the leader is killed under all workloads"),
    scenario("stop-leader", &[3], (THREE, REFS, ONE.slowest_push(Duration::from_secs(1))), turns!(2: ["stop-leader"] 1000),
        "the leader shuts down gracefully and transfers leadership"),
    scenario("stop-any", &[3], (THREE, ALL, ONE), turns!(2: ["stop"] 1000),
        "nodes shut down gracefully one at a time"),
    scenario("pause-any", &[4], (THREE, ALL, limits(12, 20)), turns!(2: ["pause"] 2000),
        "nodes are paused for a while"),
    scenario("pause-leader", &[4], (THREE, REFS, limits(12, 20)), turns!(2: ["pause-leader"] 2500),
        "a paused leader must not serve stale data when it resumes"),
    scenario("flapping", &[5], (THREE, REFS, limits(12, 20).elections(2)), turns!(1: ["flap"] 6000),
        "a node alternates rapidly between available and unavailable"),

    scenario("power-cut", &[6], (THREE, ALL, ONE), turns!(2: ["power-cut"] 1000),
        "a machine loses power and its unsynced writes"),
    scenario("power-cut-leader", &[6], (THREE, REFS, LEADER), turns!(2: ["power-cut-leader"] 1500),
        "the leader loses power and its unsynced writes"),
    scenario("power-cut-all", &[8], (THREE, ALL, ANY), turns!(2: ["power-cut-all"] 500),
        "all machines lose power and their unsynced writes at once"),
    scenario("power-cut-all-files", &[8], (THREE, FILES, ANY), turns!(1: ["power-cut-all"] 500),
        "all machines lose power; blobs are stored in their own files"),
    scenario("cut-split-pause", &[9], (FIVE, REFS, ANY), turns!(2: ["power-cut", "isolate", "pause"] 2500),
        "a power cut, a partition and a pause at the same time"),

    scenario("torn-cut", &[7], (THREE, ALL, ONE), turns!(2: ["torn-cut"] 1000),
        "a machine loses some of its unsynced writes, or parts of their blocks"),
    scenario("torn-cut-all", &[7, 8], (THREE, ALL, ANY), turns!(2: ["torn-cut-all"] 500),
        "all machines suffer torn writes at once"),
    scenario("read-errors", &[10], (THREE, LARGE, ONE), turns!(2: ["read-errors"] 3000),
        "a disk fails to read some regions that hold blobs"),
    scenario("write-errors", &[11], (THREE, ALL, ONE), turns!(2: ["write-errors"] 2000),
        "a disk rejects all writes of a running node, permanently or temporarily"),
    scenario("sync-errors", &[11], (THREE, ALL, ONE), turns!(2: ["sync-errors"] 2000),
        "a disk loses the data that it should flush, permanently or temporarily"),
    scenario("slow-disk", &[16], (THREE, ALL, SLOW), turns!(1: ["slow-disk"] 8000),
        "one node has a disk that flushes slowly"),
    scenario("slow-disk-leader", &[16], (THREE, REFS, SLOW), turns!(1: ["slow-disk-leader"] 8000),
        "the leader has a disk that flushes slowly"),
    scenario("frozen-disk", &[16], (THREE, ALL, ANY), turns!(1: ["frozen-disk"] 12_000),
        "writes to one node's volume neither finish nor fail"),

    scenario("rot", &[12], (THREE, BLOBS, ONE), turns!(2: ["rot"] 2000),
        "stored bytes are corrupted while nodes run"),
    scenario("rot-files", &[12], (THREE, FILES, ONE), turns!(2: ["rot"] 2000),
        "stored bytes of large blobs are corrupted while nodes run"),
    scenario("damaged-journal", &[12, 31], (THREE, REFS, LEADER), turns!(1: ["damage-journal"] 1000),
        "the middle of the Raft log is corrupted: the node stops, or is replaced"),
    scenario("damaged-tail", &[31], (THREE, REFS, LEADER), turns!(2: ["damage-tail"] 1000),
        "garbage follows the last record of the Raft log"),
    scenario("damaged-snapshot", &[12], (SNAPSHOTS, FEW_REFS, LEADER), turns!(1: ["damage-snapshot"] 1000),
        "the newest snapshot is corrupted"),
    scenario("snapshots", &[30], (SNAPSHOTS, FEW_REFS, ANY), turns!(2: ["kill"] 4000, ["kill-leader"] 4000),
        "returning nodes receive snapshots")
        .shown_by(&["installed a snapshot from the leader"]),
    scenario("damaged-state", &[12], (SNAPSHOTS, ALL, LEADER), turns!(2: ["damage-state"] 1000),
        "the applied state is corrupted on disk, and is rebuilt")
        .shown_by(&["applied state is restored from"]),
    scenario("million-refs", &[8, 30], (MILLION_REFS, ALL, ANY), turns!(1: ["kill-leader"] 1500, ["power-cut-all"] 500),
        "nodes with a million refs join, are killed, and lose power")
        .shown_by(&["installed a snapshot from the leader"]),
    scenario("volume-gone", &[13], (THREE, BLOBS, ONE), turns!(2: ["vanish"] 2000),
        "the volume of a running node disappears"),
    scenario("disk-full", &[14], (THREE, BLOBS, ONE), turns!(2: ["disk-full"] 2500),
        "another program fills a volume, and later frees the space"),
    scenario("inodes-full", &[14], (LARGE_VOLUMES, LARGE, ONE), turns!(2: ["inodes-full"] 2000),
        "another program uses all inodes of a volume"),
    scenario("read-only", &[15], (THREE, BLOBS, ONE), turns!(2: ["read-only"] 2000),
        "a file system becomes read-only"),

    scenario("isolate", &[17, 23], (THREE, ALL, limits(12, 20)), turns!(2: ["isolate"] 3000),
        "one node is cut off, with and without its clients"),
    scenario("leader-alone", &[17], (FIVE, REFS, limits(12, 20)), turns!(2: ["leader-alone"] 3000),
        "the leader is cut off, and must stop responding as leader"),
    scenario("halves", &[17], (FIVE_RANDOM, ALL, ANY), turns!(2: ["halves"] 3000),
        "the network splits into groups of two and three nodes"),
    scenario("zone-away", &[17], (FIVE_RANDOM, ALL, ANY), turns!(2: ["zone-away"] 3000),
        "a zone is cut off"),
    scenario("one-way", &[18, 23], (FIVE, REFS, ANY.elections(3)), turns!(1: ["deaf"] 2000, ["mute"] 2000),
        "a node cannot receive packets, and then cannot send them"),
    scenario("deaf-new-names", &[18], (THREE, NEW_NAMES, ANY), turns!(2: ["deaf"] 3000),
        "a node that cannot receive packets is queried for newly pushed refs"),
    scenario("one-way-leader", &[18], (FIVE, REFS, ANY.elections(3)), turns!(1: ["deaf-leader"] 2500, ["mute-leader"] 2500),
        "the leader cannot receive packets, and then cannot send them"),
    scenario("unreachable-leader", &[18], (THREE, ALL, limits(12, 20)), turns!(1: ["unreachable-leader"] 8000),
        "no node can call the leader, but its own calls succeed"),
    scenario("majority-down", &[1, 17], (THREE, ALL_AVAILABLE, ANY), turns!(1: ["majority-down"] 5000),
        "two of three nodes are killed, and the last one serves what it has"),
    scenario("ring", &[19], (FIVE, REFS, ANY), turns!(1: ["ring"] 5000),
        "each node reaches a different majority"),
    scenario("bridge", &[19], (FIVE, REFS, ANY), turns!(1: ["bridge"] 5000),
        "two partitions can both reach one node"),
    scenario("clients-away", &[20], (THREE, ALL, limits(12, 20)), turns!(2: ["clients-away"] 2500),
        "a node is cut off from clients, and not from its peers"),
    scenario("latency", &[21], (THREE, ALL, ANY), turns!(1: ["delay"] 4000),
        "every packet is delayed"),
    scenario("loss", &[21], (THREE, ALL, ANY), turns!(2: ["loss"] 3000),
        "packets are lost"),
    scenario("disorder", &[21], (THREE, ALL, ANY), turns!(1: ["duplicate"] 2500, ["reorder"] 2500),
        "packets are duplicated or reordered"),
    scenario("slow-wire", &[22], (THREE, BLOBS, ANY), turns!(1: ["rate"] 4000),
        "one node has a slow connection"),
    scenario("wrong-addresses", &[24], (THREE, ALL, ANY), turns!(2: ["names"] 3000),
        "two nodes swap addresses, and their peers reject them"),

    scenario("clock-steps", &[25], (THREE, ALL, NONE), turns!(2: ["clock"] 1500),
        "the wall clock of a node steps by minutes and days"),
    scenario("clock-steps-all", &[25], (THREE, REFS, NONE), turns!(2: ["clock-all"] 2000),
        "all wall clocks step"),

    scenario("churn", &[26], (THREE, ALL, limits(6, 20)), turns!(1: ["churn"] 2000),
        "a node joins under load, is drained and removed"),
    scenario("churn-and-kill", &[26, 1], (FIVE, ALL, ANY), turns!(1: ["churn", "kill"] 2000),
        "a node joins while another dies"),
    scenario("replace", &[27], (THREE, ALL, ONE), turns!(1: ["replace"] 1500),
        "a disk is lost; a new node of the same name takes its place"),
    scenario("lost-alone", &[17, 27], (THREE, LITTLE, ANY), turns!(1: ["lost-alone"] 15_000),
        "a node is cut off from its peers but not from clients, and is then lost"),
    scenario("removed-unaware", &[28], (FIVE, REFS, LEADER), turns!(1: ["removed-unaware"] 1000),
        "a node is removed while it is cut off, and keeps running"),
    scenario("removed-returns", &[28], (FIVE, REFS, LEADER), turns!(1: ["removed-returns"] 2000),
        "a removed node returns with all its data, and is rejected")
        .shown_by(&["this node may not participate in the cluster"]),
    scenario("old-image", &[29], (FIVE, REFS, LEADER), turns!(1: ["old-image"] 3000),
        "a volume is rolled back to an old image, and its node is rejected")
        .shown_by(&["this node may not participate in the cluster"]),
    scenario("zone-loss", &[32], (FIVE_RANDOM, ALL, ANY), turns!(1: ["zone-loss"] 2500),
        "all machines of a zone lose power"),
    scenario("two-zones", &[1], (TWO_ZONES, ALL, limits(6, 8)), turns!(3: ["kill"] 9000),
        "nodes in two zones are killed, including the only node of one zone"),
    scenario("one-zone", &[1], (shape(3, 1), ALL, ONE), turns!(2: ["kill"] 1500),
        "nodes of a single zone are killed"),
    scenario("zone-loss-twice", &[32], (SIX_RANDOM, ALL, ANY), turns!(2: ["zone-loss"] 2500),
        "one zone loses power, and another does after the cluster has recovered"),

    scenario("chunks", &[1, 8], (CHUNKED, LARGE, ANY), turns!(1: ["kill"] 16_000, ["power-cut-all"] 500),
        "large blobs share chunks, while a node is killed and all lose power"),
    scenario("chunks-moved", &[26, 27], (CHUNKED, LARGE, ANY), turns!(1: ["churn"] 16_000, ["replace"] 1500),
        "chunks and their lists move as a node joins and leaves, and a disk is lost"),
    scenario("chunks-rot", &[12], (CHUNKED, LARGE, ONE), turns!(3: ["rot"] 9000),
        "stored chunks and chunk lists are corrupted while nodes run"),

    scenario("crowd", &[36], (CROWDED, ALL, ANY), turns!(2: ["crowd"] 1000),
        "a thousand uploads start at once, and each gets a response"),
    scenario("few-files", &[35], (LARGE_VOLUMES, LARGE, ANY), turns!(2: ["starve-files"] 4000),
        "a node runs out of file descriptors"),
    scenario("little-cpu", &[35], (THREE, ALL, ANY), turns!(1: ["starve-cpu"] 4000),
        "a node gets a tenth of a processor"),
    scenario("full-and-fewer", &[37], (SMALL, FILLING, ANY), turns!(1: ["kill", "stop"] 70_000),
        "stores fill up and evict while two nodes are down")
        .shown_by(&["evicted blobs"]),
    scenario("full-and-cut", &[8, 37], (SMALL, FILLING, FULL), turns!(1: ["kill"] 70_000, ["power-cut-all"] 500, ["kill"] 15_000),
        "full stores all lose power at once, and then continue to evict")
        .shown_by(&["evicted blobs"]),

    scenario("build-farm", &[1, 6, 17], (FIVE_RANDOM, ARTIFACTS, ANY), turns!(1: ["kill"] 1500, ["power-cut"] 1500, ["isolate"] 1500),
        "artifacts are pushed and pulled through kills, cuts and partitions"),
    scenario("builds", &[1, 2, 17], (THREE, BUILDS, ANY), turns!(1: ["kill"] 8000, ["isolate"] 8000, ["kill-leader"] 8000),
        "real builds, none of which may fail, while nodes are killed and cut off"),
    scenario("builds-power", &[6], (THREE, BUILDS, ANY), turns!(1: ["power-cut"] 8000, ["power-cut-leader"] 8000),
        "real builds, none of which may fail, while machines lose power"),
    scenario("mixed-two", &[39], (FIVE_RANDOM, ALL, ANY), Random { faults: TRANSIENT, steps: 3, at_once: 2, hold_ms: 3000 },
        "up to two random faults at a time"),
    scenario("mixed-three", &[39], (FIVE_RANDOM, ALL, ANY), Random { faults: TRANSIENT, steps: 4, at_once: 3, hold_ms: 5000 },
        "up to three random faults at a time"),
    scenario("mixed-linearizable", &[39], (FIVE, REFS, ANY), Random { faults: TRANSIENT, steps: 4, at_once: 2, hold_ms: 3000 },
        "up to two random faults at a time; ref reads are linearizable"),
    scenario("endurance", &[37, 39], (LASTING, EVERYDAY, ANY), Random { faults: NON_FATAL, steps: 3, at_once: 1, hold_ms: 5000 },
        "real builds and other work on full stores, with random faults; for --minutes"),
];

/// Short scenarios of every kind, to be run for every code change. The most informative come first.
pub const SMOKE: &[&str] = &[
    "calm",
    "kill-leader",
    "kill-any",
    "isolate",
    "power-cut-all",
    "rot",
    "million-refs",
    "replace",
    "churn",
    "chunks",
    "pause-leader",
    "leader-alone",
    "calm-linearizable",
    "bad-clients",
    "kill-leader-available",
    "stop-leader",
    "stop-any",
    "pause-any",
    "flapping",
    "power-cut",
    "power-cut-leader",
    "volume-gone",
    "inodes-full",
    "read-only",
    "ring",
    "bridge",
    "clients-away",
    "latency",
    "disorder",
    "wrong-addresses",
    "clock-steps",
    "two-zones",
    "one-zone",
    "crowd",
];
