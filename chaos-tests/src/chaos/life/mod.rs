//! Simulates years of one cluster's life in [stepped time](crate::harness::stepped_time), with the
//! default schedules.
//!
//! Three nodes start on the last release, and are upgraded. They get a build every night and a
//! pinned release every month, and have an archive and ACME certificates. The first node then runs
//! without a restart, so that leaks show. The second restarts every month. The third is replaced
//! once a year, and is off for the last month of each year.

mod bucket_costs;
mod builds;
mod costs;
pub mod logs;

use std::time::Duration;

use anyhow::{Context, Result, ensure};

pub use self::bucket_costs::{ArchivingNode, check_push_costs};
use self::{
    builds::MONTH,
    costs::{Costs, Hits},
    logs::{Outage, Outages},
};
use super::histories::Builder;
use crate::{
    Trial,
    checkers::invariants::heap,
    harness::{
        fleet::{Fleet, Options, row},
        last_release,
        object_storage::Bucket,
        program,
        stepped_time::{AcmeCa, DAY, HOUR, MemoryBucket, SteppedTime},
        wait::eventually,
    },
    workloads::client::BlockingClient,
};

const STEADY: usize = 0;
const RESTARTED: usize = 1;
const ABSENT: usize = 2;

/// Time within which a call must succeed, including the election that follows a time step.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);

/// Real time that a round of repair or archiving gets before the next time step interrupts it.
const ROUND_TIME: Duration = Duration::from_secs(4);

/// The duration and size of a simulation.
#[derive(Clone, Copy)]
pub struct Span {
    pub years: u64,
    /// At least 80, so that the stores are full before a node is absent.
    pub nights_per_year: u64,
    /// The capacity of each store. A night's build takes a third of a MiB.
    pub capacity_mib: u64,
    /// `true` if no other test runs. Only then are warnings checked, since overload causes many.
    pub runs_alone: bool,
}

struct Life {
    fleet: Fleet,
    client: BlockingClient,
    ca: AcmeCa,
    time: SteppedTime,
    outages: Outages,
    night: u64,
    uploaded_bytes: u64,
}

/// Runs the simulation. Fails if a release is lost, or if the cluster gets worse or more expensive
/// with age.
pub fn live(trial: &Trial, span: Span) -> Result<()> {
    let time = SteppedTime::new(trial)?;
    let bucket = MemoryBucket::start(&time)?;
    let builder = Builder::build(trial)?;
    let mut life = Life::on_last_release(trial, &time, span)?;
    builder.push(life.fleet.node(STEADY))?;
    life.fleet.set_retention(builds::RULES)?;
    command(
        &life.fleet,
        &["ref", "pin", "--project", "os", "--name", "first"],
    )?;
    set_archive(&life.fleet, &bucket, &[])?;
    life.during(Outage::NodeDown, Life::upgrade)?;

    let mut years = Vec::new();
    for year in 1..=span.years {
        let costs = life.year(span.nights_per_year)?;
        let traffic = bucket.take_traffic();
        let issued = life.ca.issued();
        trial.step(format!(
            "year {year}: {costs:?}, {traffic:?}, {issued} certificates"
        ));
        years.push(costs);
    }
    let heap = heap::by_quarter(&heap::samples(&life.fleet.node(STEADY).log())?)?;
    trial.step(format!("live heap by quarter: {heap:?}"));
    // The fetches that counted the hits retain those builds for two retention passes, and so leave
    // no space for the releases.
    life.nights(7)?;
    life.during(Outage::Reading, |life| {
        life.pull_releases(&life.fleet, &builder)?;
        builds::releases(life.night).try_for_each(|night| {
            eventually("an SDK", RETRY_TIMEOUT, || {
                builds::sdk(night).pull(&life.client)
            })
        })
    })?;
    command(&life.fleet, &["archive", "verify"])?;
    life.fleet.kill_all(&life.fleet.members())?;

    trial.step("all volumes are lost");
    let options = Options {
        nodes: 1,
        directory: "restored",
        time: Some(time),
        ..Options::plain()
    };
    let url = bucket.url();
    let flags = bucket.args();
    let words = ["--restore", &url]
        .into_iter()
        .chain(flags.iter().map(String::as_str));
    let restored = Fleet::restored(trial, options, &Vec::from_iter(words))?;
    life.pull_releases(&restored, &builder)?;
    set_archive(&restored, &bucket, &["--take-over"])?;
    bucket_costs::check_idle_requests(&restored, &bucket)?;

    let mut violations = costs::violations(&years, heap);
    let issued = life.ca.issued() as u64;
    let expected = life.night.div_ceil(70)..=life.night / 50 + 2;
    if !expected.contains(&issued) {
        violations.push(format!("{issued} certificates instead of {expected:?}"));
    }
    violations.extend(logs::violations(&life, span.runs_alone)?);
    ensure!(violations.is_empty(), "{}", violations.join("\n"));
    Ok(())
}

impl Life {
    fn on_last_release(trial: &Trial, time: &SteppedTime, span: Span) -> Result<Self> {
        let settings = [
            heap::LOG_SETTING,
            // This memory limit makes the caches of a node fill within a few years.
            "node.memory_limit=128MiB",
            "listen.connections=256",
            &format!("store.capacity={}MiB", span.capacity_mib),
            "store.segment_bytes=256KiB",
            "api.chunk_above_bytes=1MiB",
            "raft.snapshot_entries=300",
            "raft.heartbeat_ms=50",
            "raft.election_min_ms=250",
            "raft.election_max_ms=500",
        ];
        let options = Options {
            nodes: 3,
            settings: settings.map(String::from).into(),
            time: Some(time.clone()),
            program: Some(last_release::program(trial)?),
            ..Options::default()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let client = BlockingClient::of(fleet.node(STEADY))?;
        Ok(Self {
            fleet,
            client,
            ca: AcmeCa::start(time)?,
            time: time.clone(),
            outages: Outages::default(),
            night: 0,
            uploaded_bytes: 0,
        })
    }

    fn upgrade(&mut self) -> Result<()> {
        let weir = program::weir(self.fleet.trial())?;
        for node in self.fleet.members() {
            self.fleet.stop(node)?;
            logs::set_aside(self.fleet.node(node))?;
            self.fleet.set_program(node, Some(&weir));
            // Clients run in real time, and would reject certificates from the future.
            if node != STEADY {
                self.fleet.use_acme(node, &self.ca);
            }
            self.fleet.start_all(&[node])?;
        }
        self.ca.allow_renewal();
        command(&self.fleet, &["finalize"])
    }

    /// Runs `work`, and records that nodes may warn of `outage` meanwhile.
    fn during<T>(
        &mut self,
        outage: Outage,
        work: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let start = self.time.now();
        let result = work(self);
        self.outages.record(outage, start..self.time.now());
        result
    }

    fn year(&mut self, nights: u64) -> Result<Costs> {
        self.nights(nights / 2)?;
        self.during(Outage::NodeDown, |life| {
            life.fleet.replace(ABSENT)?;
            life.fleet.wait_settled()
        })?;
        let midyear = self.during(Outage::Reading, |life| Hits::count(life))?;
        self.nights(nights - nights / 2 - MONTH)?;
        self.during(Outage::NodeDown, |life| {
            life.fleet.stop(ABSENT)?;
            life.nights(MONTH)?;
            life.fleet.start_all(&[ABSENT])?;
            // Let repair finish processing the stale blobs of the returned node.
            life.settle()
        })?;
        Costs::measure(self, midyear)
    }

    fn nights(&mut self, count: u64) -> Result<()> {
        (0..count).try_for_each(|_| {
            self.next_night()
                .with_context(|| format!("night {}", self.night))
        })
    }

    /// Waits until repair has finished and the cluster is healthy.
    fn settle(&self) -> Result<()> {
        self.wait_in_minutes("a healthy cluster", || {
            let status = self.fleet.status(STEADY)?;
            for node in self.fleet.nodes() {
                let repair = &row(&status, &node.name)["repair"];
                ensure!(repair["settled"] == true, "{}: {repair}", node.name);
            }
            try_command(&self.fleet, &["status", "--check"])
        })
    }

    /// Waits until all releases so far are archived.
    ///
    /// A night passes faster than a round of archiving, and each step makes the round's requests time
    /// out. Releases could thus stay on the nodes for months, and take the space of recent builds.
    fn wait_archived(&self) -> Result<()> {
        // The first release is BuildStream's.
        let releases = 1 + builds::releases(self.night).count() as u64;
        let is_archived = || {
            let archive = &self.fleet.status(STEADY)?["archive"];
            let archived = archive["archived_refs"].as_u64();
            ensure!(archived >= Some(releases), "{archive}");
            Ok(())
        };
        is_archived().or_else(|_| self.wait_in_minutes("the archive", is_archived))
    }

    /// Advances time a minute at a time until `check` succeeds.
    fn wait_in_minutes(&self, what: &str, check: impl Fn() -> Result<()>) -> Result<()> {
        eventually(what, 3 * RETRY_TIMEOUT, || {
            self.fleet.skip_time(HOUR / 60)?;
            eventually("the end of a round", ROUND_TIME, &check)
        })
    }

    fn next_night(&mut self) -> Result<()> {
        self.night += 1;
        self.fleet.skip_time(DAY)?;
        self.ca.allow_renewal();
        self.uploaded_bytes += eventually("a build", RETRY_TIMEOUT, || {
            builds::push(&self.client, self.night)
        })?;
        if self.night % MONTH == MONTH / 2 {
            self.wait_archived()?;
        }
        if self.night.is_multiple_of(MONTH) {
            let uri = builds::os(self.night).uri;
            let name = self.night.to_string();
            command(&self.fleet, &["ref", "pin", &uri, "--name", &name])?;
            self.during(Outage::NodeDown, |life| {
                if life.night.is_multiple_of(2 * MONTH) {
                    life.fleet.stop(RESTARTED)?
                } else {
                    life.fleet.kill(RESTARTED)
                }
                life.fleet.start_all(&[RESTARTED])
            })?;
        }
        Ok(())
    }

    /// Pulls every release from this cluster or a restored one, and the first with BuildStream.
    fn pull_releases(&self, fleet: &Fleet, builder: &Builder) -> Result<()> {
        let client = BlockingClient::of(fleet.node(STEADY))?;
        for night in builds::releases(self.night) {
            // Each pull leases half a MiB, and after ten years only 5 MiB are not retained.
            if night % (4 * MONTH) == MONTH {
                fleet.skip_time(4 * HOUR)?;
                self.ca.allow_renewal();
            }
            eventually("a release", RETRY_TIMEOUT, || {
                builds::os(night).pull(&client)
            })?;
        }
        eventually("the first release", RETRY_TIMEOUT, || {
            builder.pull(fleet.node(STEADY))
        })
    }
}

fn set_archive(fleet: &Fleet, bucket: &Bucket, more: &[&str]) -> Result<()> {
    let url = bucket.url();
    let flags = bucket.args();
    let flags = Vec::from_iter(flags.iter().map(String::as_str));
    command(
        fleet,
        &[&["archive", "set", &url], &flags[..], more].concat(),
    )?;
    command(fleet, &["archive", "sync"])
}

/// Repeats a command until it succeeds, since an election may interrupt it.
fn command(fleet: &Fleet, words: &[&str]) -> Result<()> {
    eventually("a command", RETRY_TIMEOUT, || try_command(fleet, words))
}

fn try_command(fleet: &Fleet, words: &[&str]) -> Result<()> {
    let words = [words, &["--node", &fleet.node(STEADY).admin]].concat();
    fleet.weir(STEADY, &words, 5 * RETRY_TIMEOUT).map(drop)
}
