//! Releases are pinned and unpinned while nodes and the bucket are killed and frozen. A proxy holds
//! back a request to the bucket, so each fault happens at a known stage of a round.
//!
//! Protects: an archived ref is always complete in the bucket, and stays archived while it is
//! pinned; archiving and garbage collection resume after a fault; the bucket alone restores every
//! such ref, whenever the cluster is lost.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rand::{Rng, seq::IteratorRandom};
use weir_chaos_tests::{
    Trial,
    faults::http_proxy::{HttpProxy, Request, Trap},
    harness::{
        fleet::{Fleet, Options, RunningCommand},
        object_storage::ObjectStorage,
        support::{report, run_weir},
        wait::{eventually, until},
    },
};

use super::{
    artifact::Artifact,
    schedule::{Deck, Schedule, TIMEOUT, heal},
};

/// A memory budget that limits packs to 4 MiB, so that a round writes several.
const MEMORY: &str = "api.memory_bytes=16777216";

/// Size of a file of the first release. The nodes store it as chunks, and it spans packs.
const IMAGE_BYTES: usize = 17 << 20;

/// One in this many releases stays pinned, so packs are partly garbage and must be rewritten.
const PERMANENT_EVERY: u64 = 6;

/// Number of other releases that stay pinned in each step.
const RETAINED_RELEASES: usize = 2;

/// Time to wait for a stage. Not every round has something to delete.
const STAGE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Node(&'static str),
    KillBucket,
    FreezeBucket,
}

/// Only the leader writes to the bucket, so `kill-leader` is listed twice.
const FAULTS: &[Fault] = &[
    Fault::Node("kill-leader"),
    Fault::Node("kill-leader"),
    Fault::Node("pause-leader"),
    Fault::Node("kill"),
    Fault::KillBucket,
    Fault::FreezeBucket,
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stage {
    WritePack,
    ReadPack,
    WriteBackup,
    DeletePack,
}

const STAGES: &[Stage] = &[
    Stage::WritePack,
    Stage::ReadPack,
    Stage::WriteBackup,
    Stage::DeletePack,
];

impl Stage {
    fn matcher(self) -> fn(&Request) -> bool {
        match self {
            Self::WritePack => |it| it.method == "PUT" && it.target.contains("/packs/"),
            Self::ReadPack => |it| it.method == "GET" && it.target.contains("/packs/"),
            Self::WriteBackup => |it| {
                it.method == "PUT"
                    && it.target.contains("/backups/")
                    && !it.target.contains("/probe?")
            },
            Self::DeletePack => |it| it.method == "DELETE" && it.target.contains("/packs/"),
        }
    }
}

#[test]
fn archived_refs_survive_faults_and_the_loss_of_all_volumes() {
    Schedule::run("archive-chaos", |trial, schedule| {
        let mut scenario = Scenario::start(trial, schedule)?;
        let (mut faults, mut stages) = (Deck::new(FAULTS), Deck::new(STAGES));
        while !(faults.is_covered()? & stages.is_covered()?) | scenario.schedule.has_time() {
            let rng = &mut scenario.schedule.rng;
            let (fault, stage) = (faults.draw(rng), stages.draw(rng));
            let trap = scenario.work_until(stage)?;
            if trap.has_caught() {
                trial.step(format!("{fault:?} at {stage:?}"));
                faults.record_hit(fault);
                stages.record_hit(stage);
                scenario.inject_and_heal(fault, trap)?;
            } else {
                trial.step(format!("no round reached {stage:?}"));
                drop(trap);
            }
            scenario.verify()?;
        }
        scenario.wait_archived()?;
        scenario.wait_pack_deleted()?;
        let stage = stages.draw(&mut scenario.schedule.rng);
        scenario.lose_cluster_and_restore(stage)
    });
}

struct Scenario {
    schedule: Schedule,
    fleet: Fleet,
    proxy: HttpProxy,
    storage: ObjectStorage,
    /// The running `weir archive sync`.
    sync: Option<RunningCommand>,
    /// Number of releases so far.
    releases: u64,
    pinned: BTreeSet<u64>,
    /// Pinned releases that were seen as archived since they were last pinned.
    archived: BTreeSet<u64>,
    /// Packs that were seen in the bucket.
    packs: BTreeSet<String>,
}

impl Scenario {
    fn start(trial: &Trial, schedule: Schedule) -> Result<Self> {
        let mut storage = ObjectStorage::spawn(trial)?;
        let fleet = Fleet::on_loopback(trial, options("original"))?;
        storage.wait_ready()?;
        let mut this = Self {
            schedule,
            fleet,
            proxy: HttpProxy::to(storage.endpoint().trim_start_matches("http://").parse()?)?,
            storage,
            sync: None,
            releases: 0,
            pinned: BTreeSet::new(),
            archived: BTreeSet::new(),
            packs: BTreeSet::new(),
        };
        let bucket = this.bucket_arguments();
        let bucket = bucket.each_ref().map(String::as_str);
        let set = [&["archive", "set"], &bucket[..], &["--grace", "1s"]].concat();
        run_weir(&this.fleet, 0, &set)?;
        // The first step needs archived releases to unpin.
        for _ in 0..2 {
            this.change_releases()?;
        }
        this.wait_archived()?;
        this.verify()?;
        Ok(this)
    }

    fn bucket_arguments(&self) -> [String; 5] {
        [
            self.storage.url(),
            "--endpoint".into(),
            self.proxy.url(),
            "--credentials".into(),
            self.storage.credentials_file().display().to_string(),
        ]
    }

    /// Changes the releases, and runs rounds until one is held at this stage or the time is up.
    fn work_until(&mut self, stage: Stage) -> Result<Trap> {
        let trap = self.proxy.trap(stage.matcher());
        self.change_releases()?;
        let deadline = Instant::now() + STAGE_TIMEOUT;
        self.sync_until(|| trap.has_caught() || Instant::now() > deadline)?;
        Ok(trap)
    }

    /// Unpins most releases, and pins two new ones and an earlier one. The packs of the earlier one
    /// may be in use, retired or deleted.
    fn change_releases(&mut self) -> Result<()> {
        let rng = &mut self.schedule.rng;
        let unpinned = (0..self.releases).filter(|number| !self.pinned.contains(number));
        let returning = unpinned.rev().take(6).choose(rng);
        let mut leaving = self.pinned.clone();
        leaving.retain(|number| !number.is_multiple_of(PERMANENT_EVERY));
        let count = leaving.len().saturating_sub(RETAINED_RELEASES);
        for number in leaving.into_iter().choose_multiple(rng, count) {
            self.pinned.remove(&number);
            self.archived.remove(&number);
            let uri = self.release(number).uri;
            self.command(&["ref", "unpin", &uri, "--allow-empty"])?;
            if self.schedule.rng.random() {
                self.command(&["ref", "rm", &uri, "--allow-empty"])?;
            }
        }
        for number in (self.releases..self.releases + 2).chain(returning) {
            let release = self.release(number);
            let node = self.fleet.node(self.schedule.rng.random_range(0..3));
            eventually("a push", TIMEOUT, || Ok(release.push(node)?))?;
            self.command(&["ref", "pin", &release.uri])?;
            self.pinned.insert(number);
        }
        self.releases += 2;
        Ok(())
    }

    /// Injects a fault, releases the held request, and heals the fault after a while.
    fn inject_and_heal(&mut self, fault: Fault, trap: Trap) -> Result<()> {
        let duration = self.schedule.fault_duration();
        let node_fault = match fault {
            Fault::Node(name) => Some(self.schedule.inject(name, &mut self.fleet)?),
            Fault::KillBucket => {
                self.storage.kill();
                None
            }
            Fault::FreezeBucket => self.storage.freeze().map(|()| None)?,
        };
        drop(trap);
        // The running command may be waiting for a frozen node.
        self.sync = None;
        let end = Instant::now() + duration;
        self.sync_until(|| Instant::now() > end)?;
        match node_fault {
            Some(fault) => heal(fault, &mut self.fleet),
            None if fault == Fault::KillBucket => self.storage.restart(),
            None => self.storage.thaw(),
        }
    }

    /// Runs `weir archive sync` repeatedly until `is_done`. The command may fail during a fault.
    fn sync_until(&mut self, is_done: impl Fn() -> bool) -> Result<()> {
        until("the end of a step", TIMEOUT, || {
            if is_done() {
                return Ok(Some(()));
            }
            if self
                .sync
                .as_mut()
                .map_or(Ok(true), RunningCommand::has_ended)?
            {
                let node = self.fleet.healthy()[0];
                let sync = ["archive", "sync", "--node", &self.fleet.node(node).admin];
                self.sync = Some(self.fleet.spawn_weir(node, &sync)?);
            }
            Ok(None)
        })
    }

    /// Fails if `weir archive verify` finds a problem, or a pinned ref is no longer archived.
    fn verify(&mut self) -> Result<()> {
        self.observe()?;
        let (status, report) = eventually("a report on the archive", TIMEOUT, || {
            report(&self.fleet, 0, &["archive", "verify"])
        })?;
        let is_intact = status.success() && report["incomplete"][0].is_null();
        ensure!(is_intact && report["refs"].as_u64() > Some(0), "{report}");
        let status = self.fleet.status(0)?;
        ensure!(status["archive"]["damaged_refs"] == 0, "{status}");
        self.packs.extend(self.stored_packs()?);
        Ok(())
    }

    /// Records the pinned releases that are archived.
    fn observe(&mut self) -> Result<()> {
        let rows = eventually("the refs", TIMEOUT, || self.fleet.refs(0))?;
        let rows = rows.iter().filter(|row| row.archive != 0);
        let archived = BTreeSet::from_iter(rows.filter_map(|row| Artifact::number(&row.uri)));
        let dropped = Vec::from_iter(self.archived.difference(&archived));
        ensure!(
            dropped.is_empty(),
            "the pinned releases {dropped:?} are no longer archived"
        );
        self.archived = &self.pinned & &archived;
        Ok(())
    }

    /// Waits, without requesting a round, until every pinned release is archived.
    fn wait_archived(&mut self) -> Result<()> {
        until("all pinned releases to be archived", TIMEOUT, || {
            self.observe()?;
            Ok((self.archived == self.pinned).then_some(()))
        })
    }

    /// Waits until a pack has been deleted. Faults may have interrupted every trapped deletion.
    fn wait_pack_deleted(&self) -> Result<()> {
        until("the deletion of a pack", TIMEOUT, || {
            let deleted = self.packs.difference(&self.stored_packs()?).count();
            if deleted == 0 {
                return self.command(&["archive", "sync"]).map(|()| None);
            }
            let (trial, seen) = (self.fleet.trial(), self.packs.len());
            trial.step(format!("{deleted} of {seen} packs were deleted"));
            Ok(Some(()))
        })
    }

    /// Destroys all nodes in the middle of a round, and pulls from a cluster that only has the bucket.
    fn lose_cluster_and_restore(mut self, stage: Stage) -> Result<()> {
        let trial = self.fleet.trial().clone();
        let trap = self.work_until(stage)?;
        self.observe()?;
        let moment = trap.has_caught().then_some(stage);
        trial.step(format!("all volumes are lost; held request: {moment:?}"));
        let nodes = self.fleet.members();
        self.fleet.kill_all(&nodes)?;
        drop(trap);
        nodes.iter().try_for_each(|node| self.fleet.erase(*node))?;

        let bucket = self.bucket_arguments();
        let restore = [&["--restore"], &bucket.each_ref().map(String::as_str)[..]].concat();
        let restored = Fleet::restored(&trial, options("restored"), &restore)?;
        ensure!(
            self.archived.len() > RETAINED_RELEASES,
            "{:?}",
            self.archived
        );
        for (number, url) in self.archived.iter().zip(restored.urls().iter().cycle()) {
            let release = self.release(*number);
            // A new node first has to read the tables of the packs.
            eventually(format!("release {number}"), TIMEOUT, || {
                Ok(release.fetch(url)?)
            })?;
            release
                .pull(url)
                .with_context(|| format!("release {number} after the restore"))?;
        }
        trial.step(format!("pulled the releases {:?}", self.archived));
        Ok(())
    }

    fn stored_packs(&self) -> Result<BTreeSet<String>> {
        let packs = self.storage.list("packs/")?.into_iter();
        Ok(packs.map(|(name, _)| name).collect())
    }

    /// Retries an idempotent command until it succeeds, because a fault can cause a late election.
    fn command(&self, words: &[&str]) -> Result<()> {
        let what = format!("weir {}", words.join(" "));
        eventually(what, TIMEOUT, || run_weir(&self.fleet, 0, words)).map(drop)
    }

    fn release(&self, number: u64) -> Artifact {
        let image_bytes = if number == 0 { IMAGE_BYTES } else { 0 };
        Artifact::with_image(self.schedule.seed, number, image_bytes)
    }
}

fn options(directory: &'static str) -> Options {
    let mut options = Options {
        directory,
        ..Options::plain()
    };
    options.settings.push(MEMORY.into());
    options
}
