//! A failover rehearsal: a run on an existing cluster, whose faults are the operator's shell
//! commands.
//!
//! ```text
//!  connect, check ──► start ──► for each fault: inject, hold, ──► expire or ──► text, JSON,
//!  permissions        probe     heal, settle, read back           remove refs   timeline
//!  cluster            probe     course, commands, read_back       cleanup       outcome, picture
//! ```
//!
//! The cluster has real users. Every write therefore goes through a confined [`Scope`], and the
//! only admin calls are `Status`, and `RemoveRefs` for the run's own instance.

mod cleanup;
mod cluster;
pub mod commands;
mod course;
mod file;
pub mod interrupt;
mod journal;
mod outcome;
mod picture;
mod probe;
mod read_back;

use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use tokio::runtime::Builder;
use weir_node::cli::CredentialArgs;

pub use self::{
    cleanup::Cleanup,
    file::Target,
    outcome::{Period, Rehearsal},
};
use self::{
    cluster::Cluster, commands::Shell, course::Runner, interrupt::Interrupt, journal::Journal,
    probe::Probe,
};
use super::{
    cluster_under_test::ClusterUnderTest,
    execute::{RunSpec, execute, note},
    report::{COURSE, Report},
};
use crate::{
    chaos::scenario::Scenario,
    workloads::load::{Scope, scope::Terms},
};

/// Lifetime of the run's refs, in case the cleanup fails. It is longer than a run takes to reach
/// the largest write limit.
const REF_LIFETIME: Duration = Duration::from_secs(6 * 3600);

/// Options of a rehearsal.
pub struct TargetOptions<'a> {
    /// A scenario whose workload runs alongside the probe and is checked for consistency.
    pub scenario: Option<&'a Scenario>,
    pub seed: u64,
    pub(crate) fetches_times: u32,
    pub credentials: &'a CredentialArgs,
    /// Directory for the results.
    pub dir: &'a Path,
}

impl Target {
    /// Runs the rehearsal. An error means that no fault was injected, or that the results could
    /// not be saved.
    pub fn run(&self, options: &TargetOptions<'_>) -> Result<Report> {
        if let Some(scenario) = options.scenario {
            self.check_scenario(scenario)?;
        }
        let dir = options.dir;
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let journal = Journal::create(&dir.join("events.jsonl"))?;
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let interrupt = Interrupt::listen(&runtime)?;
        let shell = Shell::new(dir, self.command_timeout(), interrupt.clone())?;

        // The nonce is independent of the seed, because two runs with the same seed must not share
        // an instance.
        let nonce: u64 = rand::random();
        let instance = format!("{}/{nonce:016x}", self.instance);
        let connecting = Cluster::connect(self, options.credentials, &instance, &journal);
        let cluster = runtime.block_on(interrupt.cancel(connecting))?;
        let scopes = self.scopes(&cluster, &instance, options.scenario.is_some())?;
        journal.say(format!(
            "writing at most {} MiB to the instance {instance}",
            self.write_limit_mib
        ));

        let mut report = Report {
            scenario: options
                .scenario
                .map_or("rehearsal", |scenario| scenario.name)
                .into(),
            seed: options.seed,
            fetches_times: options.fetches_times,
            kept: Some(dir.to_owned()),
            ..Report::default()
        };
        let [probe_scope, work_scope] = scopes.clone();
        let mut runner = Runner {
            target: self,
            cluster: &cluster,
            runtime: &runtime,
            journal: &journal,
            interrupt: &interrupt,
            shell,
            probe: Probe::new(probe_scope, cluster.probe_urls(), nonce, journal.start()),
            work_scope,
            faults: self.schedule(options.seed, options.scenario.is_some()),
            stages: Vec::new(),
            checked: read_back::Checked::default(),
        };
        let begun = runner.begin();
        if begun.is_ok() {
            let outcome = match options.scenario {
                None => runner.inject_faults(),
                Some(scenario) => {
                    let spec = self.spec(scenario, options, nonce);
                    execute(&mut runner, &spec, dir, &mut report).map(drop)
                }
            };
            note(&mut report, COURSE, outcome);
            runner.finish();
        }
        let cleanup = runtime.block_on(cleanup::run(&cluster, &scopes));
        journal.say(&cleanup);
        begun.context("no fault was injected")?;

        let samples = runner.probe.samples();
        let rehearsal = Rehearsal {
            instance,
            route: cluster.route.as_ref().map(ToString::to_string),
            write_limit_bytes: self.write_limit_mib << 20,
            written_bytes: scopes.iter().map(Scope::written_bytes).sum(),
            interrupted: interrupt.is_set(),
            cleanup,
            ..Rehearsal::measure(&runner.stages, &samples, &runner.checked)
        };
        rehearsal.add_to_report(&mut report, &runner.checked, self.max_outage_seconds);
        report.seconds = journal.start().elapsed().as_secs_f64();
        let picture = picture::draw(&rehearsal, &samples, &runner.checked);
        let file = dir.join("timeline.svg");
        fs::write(&file, picture).with_context(|| format!("cannot write {}", file.display()))?;
        report.rehearsal = Some(rehearsal);
        report.save(&dir.join("report.json"))?;
        Ok(report)
    }

    fn check_scenario(&self, scenario: &Scenario) -> Result<()> {
        // A scenario's checkers need to know which node sent each response.
        ensure!(
            !self.nodes.is_empty(),
            "--scenario calls each node directly: add a [[node]] for each, or omit --scenario"
        );
        ensure!(
            !scenario.work.builds,
            "the scenario {} runs real builds, which --target does not support",
            scenario.name
        );
        Ok(())
    }

    /// Returns the scopes of the probe and of the scenario. Each has its own part of the write
    /// limit, so that a heavy scenario cannot end the measurement.
    fn scopes(&self, cluster: &Cluster, instance: &str, has_scenario: bool) -> Result<[Scope; 2]> {
        let limit = self.write_limit_mib << 20;
        let for_scenario = if has_scenario { limit / 2 } else { 0 };
        let end = SystemTime::now().duration_since(UNIX_EPOCH)? + REF_LIFETIME;
        Ok([limit - for_scenario, for_scenario].map(|limit_bytes| {
            Scope::confined(Terms {
                instance: instance.to_owned(),
                dialers: cluster.dialers().cloned().collect(),
                limit_bytes,
                expire_at: end.as_secs() as i64,
            })
        }))
    }

    fn spec(&self, scenario: &Scenario, options: &TargetOptions<'_>, nonce: u64) -> RunSpec<'_> {
        let mut work = scenario.work.fetches_times(options.fetches_times);
        work.reads = self.reads;
        // Only a purge would remove action results and key-value entries again.
        work.results = 0.0;
        let mut limits = scenario.limits;
        if !self.faults.is_empty() {
            // The effect of the operator's commands is unknown.
            (limits.reads, limits.pushes) = (None, None);
        }
        RunSpec {
            name: scenario.name,
            seed: options.seed,
            // Blobs of an earlier run with this seed may still be there.
            work_seed: !nonce,
            work,
            limits,
            is_calm: self.faults.is_empty(),
            lease: None,
            lasting: Duration::ZERO,
            builders: None,
        }
    }
}
