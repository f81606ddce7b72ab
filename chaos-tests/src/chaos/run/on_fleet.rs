//! Runs a scenario on a fleet that is started for the run.

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde_json::Value;

use super::{
    cluster_under_test::ClusterUnderTest,
    contention::{Contention, busy},
    execute::{RunSpec, conclusion, execute, note, settled_within},
    fault_visibility,
    report::{COURSE, Report},
    step_checks::{self, Snapshot},
    stopped_volumes,
    timeline::Timeline,
};
use crate::{
    Trial,
    chaos::scenario::Scenario,
    checkers::{
        history,
        invariants::{
            bounds, convergence, heap,
            levels::{self, Usage},
            logs,
        },
        oracle::unreliable::Cut,
    },
    faults::{
        nemesis::{self, Hit, Needs},
        rig::{self, Backing, namespace::NetworkGuard},
    },
    harness::fleet::{Fleet, Node, clock},
    workloads::{
        builds::{self, Builders},
        buildstream::{BuildStream, Release},
        load::Nodes,
    },
};

/// Base timeout of a run. Twice the time for which the run repeats its faults is added to it.
const RUN_TIMEOUT: Duration = Duration::from_secs(900);

/// Interval between samples of resource usage.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Number of pushes before a run that repeats its faults. They fill the log cache and the largest
/// window of request ids, whose growth would otherwise look like a leak.
const EARLIER_PUSHES: usize = 140_000;

/// Retention rules for clusters whose stores fill up. They retain a tenth of the synthetic
/// artifacts and all artifacts of real builds; the rest can be evicted.
const RETENTION_RULES: &str = "\
[[rule]]
name = 'some'
uri = '*1'
keep = '9d'
[[rule]]
name = 'builds'
uri = 'urn:fdc:buildstream.build:2020:artifact:sample/*'
keep = '9d'
";

/// Resource limits of a node.
const BOUNDS: bounds::Limits = bounds::Limits {
    rss_bytes: 256 << 20,
    files: 2_000,
    threads: 300,
};

/// The bytes by which the live heap of a node may grow in the last quarter of a long run. The
/// buffers of the requests in flight make its median vary by up to half of this.
const HEAP_ALLOWANCE: u64 = 2 << 20;

/// Options of one run.
#[derive(Clone, Copy, Debug)]
pub struct RunOptions {
    pub scenario: &'static Scenario,
    pub seed: u64,
    /// See [`Work::fetches_times`](crate::chaos::scenario::Work::fetches_times).
    pub(crate) fetches_times: u32,
    /// Minutes for which the faults are repeated, each time with another seed.
    pub minutes: u32,
    /// `true` to run plain processes on loopback, even if this machine supports more.
    pub loopback: bool,
    /// `true` to keep the run's directory even if the run passes.
    pub keep: bool,
}

impl RunOptions {
    fn lasting(&self) -> Duration {
        Duration::from_secs(60 * u64::from(self.minutes))
    }
}

/// Runs a scenario, and returns its findings in the report. An error means that the scenario could
/// not be run.
pub fn run(run_options: RunOptions) -> Result<Report> {
    let RunOptions { scenario, seed, .. } = run_options;
    if scenario.work.builds {
        builds::available()?;
    }
    let report = Arc::new(Mutex::new(Report {
        scenario: scenario.name.into(),
        seed,
        fetches_times: run_options.fetches_times,
        minutes: run_options.minutes,
        ..Report::default()
    }));
    let shared = report.clone();
    let start = Instant::now();
    let contention = Contention::watch();
    let limit = RUN_TIMEOUT + 2 * run_options.lasting();
    let outcome = Trial::attempt(scenario.name, limit, move |trial| {
        if run_options.keep {
            trial.keep();
            shared.lock().kept = Some(trial.dir().to_owned());
        }
        let mut own = shared.lock().clone();
        let executed = run_in_trial(trial, run_options, &mut own);
        note(&mut own, COURSE, executed);
        let conclusion = conclusion(&own);
        *shared.lock() = own;
        conclusion
    });
    let mut report = report.lock().clone();
    report.seconds = start.elapsed().as_secs_f64();
    report.overload = contention.overload();
    if let Err((error, kept)) = outcome {
        // A run that hung has not recorded a problem itself.
        if report.problems.is_empty() {
            note(&mut report, COURSE, Err(error));
        }
        fs::write(kept.join("problems.txt"), report.problems.join("\n\n"))?;
        report.save(&kept.join("report.json"))?;
        report.kept = Some(kept);
    }
    Ok(report)
}

fn run_in_trial(trial: &Trial, run_options: RunOptions, report: &mut Report) -> Result<()> {
    let RunOptions { scenario, seed, .. } = run_options;
    trial.step(report.reproduce());
    let mut options = scenario.fleet(seed)?;
    if run_options.minutes > 0 {
        options.earlier_pushes = EARLIER_PUSHES;
        options.settings.insert(0, heap::LOG_SETTING.into());
    }
    if options.clocks
        && let Err(reason) = clock::available()
    {
        trial.step(format!("clock faults are unavailable: {reason}"));
        options.clocks = false;
    }
    if options.volume.backing == Backing::FaultDisk
        && let Err(reason) = rig::faultdisk::available()
    {
        trial.step(format!("failing disks are unavailable: {reason}"));
        options.volume.backing = Backing::File;
    }
    let builders = if scenario.work.builds {
        Some(Builders {
            trial: trial.clone(),
            bst: BuildStream::install(trial, Release::Two)?,
        })
    } else {
        None
    };
    let fleet = match rig::available() {
        Ok(()) if !run_options.loopback => Fleet::in_testbed(trial, options)?,
        found => {
            let reason = found.err().unwrap_or_else(|| "as requested".into());
            trial.step(format!("plain processes on loopback: {reason}"));
            Fleet::on_loopback(trial, options)?
        }
    };
    if fleet.may_fill() {
        fleet.set_retention(RETENTION_RULES)?;
    }
    let has_testbed = fleet.has_testbed();
    let mut cluster = OwnFleet {
        fleet,
        scenario,
        seed,
        rounds: 0,
    };
    let watch = bounds::Watch::start(SAMPLE_INTERVAL, cluster.fleet.pids())?;
    let spec = RunSpec {
        name: scenario.name,
        seed,
        work_seed: seed,
        work: scenario.work.fetches_times(run_options.fetches_times),
        limits: scenario.limits,
        is_calm: scenario.is_calm(),
        lease: scenario.lease(),
        lasting: run_options.lasting(),
        builders,
    };
    let executed = execute(&mut cluster, &spec, trial.dir(), report)?;
    for node in cluster
        .fleet
        .healthy()
        .into_iter()
        .filter(|_| scenario.shape.refs > 0)
    {
        note(
            report,
            "prepared refs",
            cluster.fleet.wait_prepared_refs(node),
        );
    }
    let samples = watch.finish();
    report.figures.rss_peak_bytes = bounds::rss_peak(&samples);
    note(report, "bounds", bounds::check(&samples, BOUNDS));
    if run_options.minutes > 0 && cfg!(debug_assertions) {
        for node in cluster.fleet.nodes() {
            note(report, "heap", check_heap(trial, node));
        }
    }
    let expected_errors = scenario.expected_errors();
    let logs = logs::check(trial.dir(), &expected_errors);
    note(report, "logs", logs.map(drop));
    if has_testbed {
        let shown = logs::ensure_logged(trial.dir(), scenario.shown_by);
        note(report, "what it is about", shown);
    }
    // Skip scenarios with eviction, because each owner evicts blobs independently.
    if executed.is_settled && scenario.lease().is_none() {
        // Data that was buffered on a cut connection may have arrived in the meantime.
        let inside = cluster.enter()?;
        let limit = settled_within(scenario.limits, busy());
        let converged = convergence::wait_after_new_comparison(&cluster.admins(), limit);
        drop(inside);
        note(report, "convergence", converged);
        let fleet = &mut cluster.fleet;
        match stopped_volumes::check(fleet, &executed.acknowledged_blobs) {
            Ok(blobs) => report.figures.blobs_in_place = blobs as u64,
            Err(error) => note(report, "copies", Err(error)),
        }
        let left = stopped_volumes::check_no_leftovers(fleet);
        note(report, "leftovers", left);
        // Check the logs again, to include what the nodes logged during shutdown.
        let logs = logs::check(trial.dir(), &expected_errors);
        note(report, "logs at the end", logs.map(drop));
    }
    drop(cluster);
    let done = Timeline::read(&trial.dir().join("events.jsonl"))?;
    report.figures.failovers_ms = done.failovers(&executed.pushes);
    report.figures.read_gaps_ms = done.read_gaps(&executed.reads);
    report.figures.restarts_ms = done.restarts(&executed.pushes);
    if let Some(limit) = executed.restart_limit {
        let resumed = done.check_restarts(&executed.pushes, limit);
        note(report, "availability", resumed);
    }
    report.faults = done.faults;
    report.problems.extend(done.problems);
    Ok(())
}

fn check_heap(trial: &Trial, node: &Node) -> Result<()> {
    let quarters = heap::by_quarter(&heap::samples(&node.log())?)?;
    trial.step(format!(
        "live heap of {} by quarter: {quarters:?}",
        node.name
    ));
    heap::check(quarters, HEAP_ALLOWANCE).with_context(|| node.name.clone())
}

fn is_supported(name: &str, fleet: &Fleet) -> bool {
    // Without a testbed, these are the only faults apart from clock steps.
    let is_plain = ["kill", "kill-leader", "pause", "pause-leader"].contains(&name);
    let Ok(kind) = nemesis::find(name) else {
        return false;
    };
    kind.fits(fleet) && (is_plain || fleet.has_testbed() || kind.needs == Needs::Clocks)
}

/// A fleet with its faults.
struct OwnFleet {
    fleet: Fleet,
    scenario: &'static Scenario,
    /// Seed of the first round of faults.
    seed: u64,
    /// Number of rounds started so far.
    rounds: u64,
}

impl ClusterUnderTest for OwnFleet {
    fn clients(&self) -> Nodes {
        self.fleet.clients()
    }

    fn urls(&self) -> Vec<String> {
        self.fleet.urls()
    }

    fn admins(&self) -> Vec<String> {
        let members = self.fleet.members().into_iter();
        members
            .map(|number| self.fleet.node(number).admin.clone())
            .collect()
    }

    fn enter(&self) -> Result<Option<NetworkGuard>> {
        self.fleet.enter()
    }

    fn is_rotten(&self) -> bool {
        self.fleet.is_rotten()
    }

    fn usage(&self) -> Option<Usage> {
        let mut peak = Usage::default();
        for number in self.fleet.members() {
            let node = self.fleet.node(number);
            let now = bounds::sample(node.pid()?)?;
            peak.rss_bytes = peak.rss_bytes.max(now.rss_bytes);
            peak.files = peak.files.max(now.files);
            peak.threads = peak.threads.max(now.threads);
            let disk_bytes = levels::disk_bytes(&node.data_outside());
            peak.disk_bytes = peak.disk_bytes.max(disk_bytes);
        }
        Some(peak)
    }

    fn cuts(&self, clock: history::Clock) -> Vec<Cut> {
        let cuts = self.fleet.cuts().iter();
        cuts.map(|cut| Cut {
            node: cut.node,
            from: clock.at(cut.ordered),
            to: clock.at(cut.done),
        })
        .collect()
    }

    fn note(&self, what: &str, detail: Value) {
        self.fleet.events().enter(what, detail);
    }

    fn inject_faults(&mut self) -> Result<()> {
        let has = |name: &str| is_supported(name, &self.fleet);
        let seed = self.seed.wrapping_add(self.rounds);
        let script = self.scenario.script(seed, has)?;
        // A round represents a day, whose retention pass releases the replaced artifacts.
        if self.rounds > 0 && self.fleet.may_fill() {
            let rules = format!("{RETENTION_RULES}# round {}\n", self.rounds);
            self.fleet.set_retention(&rules)?;
        }
        self.rounds += 1;
        let text = serde_json::to_string_pretty(&script)?;
        fs::write(self.fleet.trial().dir().join("script.json"), text)?;
        let limits = self.scenario.limits.times(busy());
        let mut last = Snapshot::take(&self.fleet)?;
        // After one missing report, do not wait for further reports.
        let mut all_reported = true;
        let watch = |fleet: &mut Fleet, hits: &[Hit<'_>]| {
            if all_reported {
                all_reported = fault_visibility::check(fleet, hits)?;
            }
            Ok(())
        };
        script.run_watched(&mut self.fleet, watch, |fleet, step| {
            last = step_checks::judge(fleet, step, &last, limits)?;
            Ok(())
        })
    }
}
