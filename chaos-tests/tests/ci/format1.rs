//! Data directories of format 1, written by commit 7b22a1f (`data-directories/format-1`).
//!
//! Protects: the first `weir serve` migrates them with all blobs, refs and settings, for one node
//! and for a stopped cluster, whether or not it is killed meanwhile.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        archives::{LIVES, SNAPSHOT_ENTRIES, content, pack, refs, unpack},
        fleet::{Fleet, Options, row},
        program,
        support::{ensure_contains, run_weir, write_file},
        wait::{eventually, until},
    },
    workloads::{
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes},
        client::BlockingClient,
    },
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(300);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Environment variable with the path of a `weir` built from 7b22a1f. If it is set, that program
/// writes any missing archives.
const PROGRAM_VARIABLE: &str = "WEIR_FORMAT_1_PROGRAM";

const NODES: [usize; 3] = [0, 1, 2];
const ELEMENT: &str = "src.bst";

#[test]
fn a_node_is_migrated_although_it_is_killed_in_each_phase() {
    Trial::run("format-1-node", TIMEOUT, |trial| {
        let release = Artifact::new(trial)?;
        let archive = archive("single");
        if let Some(old) = writer(&archive) {
            write_node(trial, old, &release, &archive)?;
        }
        let mut fleet = Fleet::on_loopback(trial, options("new", None))?;
        let node = fleet.make()?;
        let data = fleet.node(node).data();
        unpack(trial, &archive, &data)?;
        let fsck = ["fsck", &data.to_string_lossy()].map(str::to_owned);
        fleet.weir_rejected(node, &fsck, "migrates it", COMMAND_TIMEOUT)?;

        let log = fleet.node(node).log();
        for phase in [
            "migrating",
            "converting",
            "copying",
            "verifying",
            "copied and",
            "migrating the cluster version",
            "enough nodes are upgraded",
            "the cluster version is migrated",
        ] {
            let before = fs::read(&log).unwrap_or_default().len();
            fleet.start_node(node)?;
            until(phase, COMMAND_TIMEOUT, || {
                fleet.ensure_running(node)?;
                let logged = fs::read(&log)?;
                let logged = String::from_utf8_lossy(&logged[before..]);
                // The previous kill may have come after this phase.
                Ok((logged.contains(phase) || logged.contains("serving")).then_some(()))
            })?;
            fleet.kill(node);
        }
        fleet.start_all(&[node])?;
        ensure!(fs::read_to_string(&log)?.contains("the blobs are copied and verified"));
        check(&fleet, node)?;
        release.pin_and_pull(&fleet, node)?;
        ensure!(
            !data.join("migration").exists(),
            "the old files were not removed"
        );
        fleet.stop(node)?;
        fleet.weir(node, &fsck, COMMAND_TIMEOUT).map(drop)
    });
}

/// This test needs a testbed, because the nodes must have the addresses stored in the archives.
#[test]
fn a_cluster_is_migrated_whose_nodes_stopped_at_different_positions() {
    Trial::run("format-1-cluster", TIMEOUT, |trial| {
        let release = Artifact::new(trial)?;
        let archives = ["n1", "n2", "n3"].map(archive);
        if let Some(old) = writer(&archives[0]) {
            write_cluster(trial, old, &release, &archives)?;
        }
        let mut fleet = Fleet::in_testbed(trial, options("new", None))?;
        let _inside = fleet.enter()?;
        for archive in &archives {
            let node = fleet.make()?;
            unpack(trial, archive, &fleet.node(node).data_outside())?;
        }
        let data = NODES.map(|node| fleet.node(node).data_outside());

        fleet.fill(0, Some(8 << 20))?;
        let log = fleet.start_rejected(0)?;
        ensure!(log.contains("of free space"), "{log}");
        fleet.remove_ballast(0)?;
        let before = tree::read(&data[1].join("blobs"))?;
        let log = fleet.start_rejected(1)?;
        ensure!(log.contains("need a common CA"), "{log}");
        tree::same(&before, &tree::read(&data[1].join("blobs"))?)?;
        for dir in &data {
            fs::copy(data[1].join("migration/ca.pem"), dir.join("ca.pem"))?;
        }

        // The node that is missing the later refs starts first.
        fleet.start_all(&[2, 1, 0])?;
        // The cluster had no rules, so the upgrade closes it to other machines.
        let open = write_file(
            trial,
            "open.toml",
            "rule = [{ who = 'anyone', may = 'admin' }]",
        )?;
        eventually("the rule that denies everybody", COMMAND_TIMEOUT, || {
            let explained = fleet.weir(0, &["access", "explain", "anonymous"], COMMAND_TIMEOUT)?;
            ensure_contains(&explained, "do nothing: rule 1")
        })?;
        fleet.weir(0, &["access", "set", &open], COMMAND_TIMEOUT)?;
        for node in NODES {
            check(&fleet, node)?;
        }
        release.pin_and_pull(&fleet, 2)?;
        for node in NODES {
            fleet.wait_status(node, "the handoff to end", |status| {
                status["older_epochs"] == 0
            })?;
            let status = fleet.status(node)?;
            let names = status["nodes"].as_array().map(Vec::len);
            ensure!(
                names == Some(3) && row(&status, "n1")["weight"] == 2,
                "{status}"
            );
            // Since the migration, the nodes compare checksums of their state.
            let own = row(&status, &fleet.node(node).name);
            ensure!(own["state_reloads"] == 0, "{status}");
        }
        Ok(())
    });
}

fn archive(name: &str) -> PathBuf {
    let file = format!("chaos-tests/data-directories/format-1/7b22a1f-{name}.tar.gz");
    program::workspace().join(file)
}

/// Returns the old program if it is configured and the archive does not exist yet.
fn writer(archive: &Path) -> Option<PathBuf> {
    let given = env::var_os(PROGRAM_VARIABLE).map(PathBuf::from);
    given.filter(|_| !archive.exists())
}

fn options(directory: &'static str, program: Option<PathBuf>) -> Options {
    Options {
        nodes: 0,
        directory,
        program,
        ..Options::default()
    }
}

/// Rewrites the configuration of a node with the keys of 7b22a1f, and appends `more`.
fn use_old_config(fleet: &Fleet, node: usize, more: &str) -> Result<()> {
    let file = fleet.node(node).config();
    let text = fs::read_to_string(&file)?
        .replace("\ncapacity =", "\ncapacity_bytes =")
        .replace("[tls]\nallow_insecure_push = true\n", "");
    Ok(fs::write(file, text + more)?)
}

/// A BuildStream artifact. Unlike a ref to a blob, it has a manifest.
struct Artifact {
    bst: BuildStream,
    project: Project,
}

impl Artifact {
    fn new(trial: &Trial) -> Result<Self> {
        Ok(Self {
            bst: BuildStream::install(trial, Release::Two)?,
            project: Project::write_small(&trial.dir().join("project"))?,
        })
    }

    fn machine(&self, fleet: &Fleet, node: usize, name: &str) -> Result<Machine> {
        let remotes = Remotes::artifacts(&fleet.node(node).client);
        Machine::new(fleet.trial(), &self.bst, name, &remotes)
    }

    fn push(&self, fleet: &Fleet) -> Result<()> {
        let built = self
            .machine(fleet, 0, "builder")?
            .build(&self.project, ELEMENT)?;
        built.ensure_counts("Push", 1, 0)
    }

    fn pin_and_pull(&self, fleet: &Fleet, node: usize) -> Result<()> {
        let printed = run_weir(fleet, node, &["ref", "pin", "--element", ELEMENT])?;
        ensure!(printed.contains("pinned"), "{printed}");
        let machine = self.machine(fleet, node, "puller")?;
        machine.pull(&self.project, ELEMENT, Deps::None)?;
        let expected = tree::read(&self.project.dir.join("files"))?;
        tree::same(&expected, &machine.checkout(&self.project, ELEMENT)?)
    }
}

fn fill(fleet: &Fleet, life: &str) -> Result<()> {
    let client = BlockingClient::of(fleet.node(0))?;
    for (uri, blob) in refs(life) {
        client.push(&uri, client.upload(blob)?)?;
    }
    Ok(())
}

/// Fails unless a node has everything in the archives and accepts a push.
fn check(fleet: &Fleet, node: usize) -> Result<()> {
    let client = BlockingClient::of(fleet.node(node))?;
    until("the node to accept pushes", COMMAND_TIMEOUT, || {
        let blob = client.upload(content("new", 100));
        Ok(blob.and_then(|blob| client.push("urn:new", blob)).ok())
    })?;
    for (uri, blob) in LIVES.into_iter().flat_map(refs) {
        ensure!(client.read(client.fetch(&uri)?)? == blob, "{uri}");
    }
    let settings = run_weir(fleet, node, &["settings"])?;
    ensure!(settings.contains("7h"), "{settings}");
    Ok(())
}

fn with_snapshots() -> String {
    format!("[raft]\nsnapshot_entries = {SNAPSHOT_ENTRIES}\n")
}

/// Writes the archive of a single node that was stopped, restarted and killed.
fn write_node(trial: &Trial, old: PathBuf, release: &Artifact, archive: &Path) -> Result<()> {
    let mut fleet = Fleet::on_loopback(trial, options("old", Some(old)))?;
    fleet.make()?;
    use_old_config(&fleet, 0, &with_snapshots())?;
    fleet.init(0)?;
    fleet.start_all(&[0])?;
    fleet.set("lease=7h")?;
    release.push(&fleet)?;
    let [stopped, killed] = LIVES;
    fill(&fleet, stopped)?;
    fleet.stop(0)?;
    fleet.start_all(&[0])?;
    fill(&fleet, killed)?;
    fleet.kill(0);
    pack(trial, &fleet.node(0).data(), archive)
}

/// Writes the archives of three nodes with two copies of each blob. n3 is stopped halfway, and the
/// others are killed during a handoff. n2 has no snapshot, so it replays every command.
fn write_cluster(
    trial: &Trial,
    old: PathBuf,
    release: &Artifact,
    archives: &[PathBuf],
) -> Result<()> {
    let mut fleet = Fleet::in_testbed(trial, options("old", Some(old)))?;
    let _inside = fleet.enter()?;
    for more in [
        with_snapshots(),
        String::new(),
        with_snapshots(),
        String::new(),
    ] {
        let node = fleet.make()?;
        use_old_config(&fleet, node, &more)?;
    }
    fleet.init_with(0, &["--setting", "replicas=2"])?;
    fleet.start_all(&[0])?;
    for node in [1, 2] {
        fleet.join(node)?;
        fleet.start_all(&[node])?;
    }
    until("three voters", COMMAND_TIMEOUT, || {
        Ok((fleet.voters()?.len() == 3).then_some(()))
    })?;
    fleet.wait_status(0, "the handoff to end", |status| {
        status["older_epochs"] == 0
    })?;
    release.push(&fleet)?;
    let [stopped, killed] = LIVES;
    fill(&fleet, stopped)?;
    // n4 never starts: it is added, replaced, drained and removed.
    for _ in 0..2 {
        fleet.erase(3)?;
        fleet.join(3)?;
    }
    run_weir(&fleet, 0, &["node", "drain", "n4"])?;
    fleet.remove_dead(3)?;
    fleet.stop(2)?;
    fleet.set("lease=7h")?;
    fill(&fleet, killed)?;
    run_weir(&fleet, 0, &["node", "set", "n1", "--weight", "2"])?;
    fleet.kill_all(&[0, 1])?;
    for (node, archive) in archives.iter().enumerate() {
        pack(trial, &fleet.node(node).data_outside(), archive)?;
    }
    Ok(())
}
