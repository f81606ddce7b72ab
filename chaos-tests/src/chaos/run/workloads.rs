//! The concurrent workloads of a run.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};

use super::contention::busy;
use crate::{
    chaos::scenario::Work,
    checkers::history::{Clock, Operation},
    harness::balancer::Balancer,
    workloads::{
        builds::{self, Builders, Builds},
        buildstream::{Project, Release, SourceKind},
        load::{
            Artifacts, Blobs, Ledger, Load, LoadResult, Meter, Nodes, Options, Presence, Refs,
            Results, RetryingReads, meter,
        },
        node_gate::Gate,
    },
};

/// Number of artifacts that are pushed and fetched, small enough that clients contend for them.
const ARTIFACTS: u32 = 20;

/// Numbers of actions and of keys whose results and values are overwritten and read.
const ACTIONS: u32 = 12;
const VALUES: u32 = 8;

/// Percentage of pulls.
const PULL_PERCENT: usize = 60;

/// Number of digests in one presence query.
const DIGESTS: usize = 200;

/// Rate of the reads that measure how long a fault delays readers. The reads are sequential, so
/// that no delay is missed.
const READS_PER_SECOND: f64 = 30.0;

/// Minimum number of clients in each workload.
const MIN_CLIENTS: u32 = 8;

/// Approximate number of rounds that one client performs per second.
const ROUNDS_PER_CLIENT: f64 = 100.0;

/// Timeout of one call. It exceeds the time that ref requests wait for an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a workload to complete a few more operations, on an idle machine.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout of a build, which allows for a busy machine.
const BUILD_TIMEOUT: Duration = Duration::from_secs(240);

/// The kind of a workload, which determines its checker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Refs,
    Blobs,
    Artifacts,
    Presence,
    Results,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::Refs => "refs",
            Kind::Blobs => "blobs",
            Kind::Artifacts => "artifacts",
            Kind::Presence => "presence",
            Kind::Results => "results",
        }
    }
}

/// Running workloads.
pub(super) struct RunningWorkloads {
    loads: Vec<(Kind, Load)>,
    /// The builds need the balancer, so they are dropped first.
    builds: Option<(Builds, Balancer)>,
    reading: Option<Load>,
    /// The meter shared by all `loads`. With its own meter, a workload that rarely makes a call
    /// would see a long gap after each failure, even while other workloads get responses.
    meter: Meter,
    pub(super) clock: Clock,
}

/// The builds, or the error of one that failed.
pub(super) type Built = Result<(Project, builds::BuildResults)>;

/// Results of all workloads.
pub(super) struct WorkloadResults {
    pub(super) parts: Vec<WorkloadResult>,
    /// The calls of all of `parts`.
    pub(super) calls: meter::Report,
    /// Reads that were retried until they got a response.
    pub(super) reads: Vec<Operation>,
    /// Violations that the retried reads found.
    pub(super) reading: Result<()>,
    /// Results of the real builds, if there were any.
    pub(super) built: Option<Built>,
}

/// Result of one workload.
pub(super) struct WorkloadResult {
    pub(super) kind: Kind,
    pub(super) done: LoadResult,
}

impl RunningWorkloads {
    /// Starts the workloads on threads in the caller's network namespace. Their acknowledged writes
    /// are also logged to files in `dir`.
    ///
    /// `builders` is required if the work includes real builds.
    pub(super) fn start(
        work: Work,
        nodes: Nodes,
        seed: u64,
        dir: &Path,
        builders: Option<&Builders>,
    ) -> Result<RunningWorkloads> {
        let mut rng = SmallRng::seed_from_u64(seed);
        let clock = Clock::start();
        let meter = Meter::default();
        let mut options = |kind: Kind, per_second| -> Result<Options> {
            Ok(Options {
                nodes: nodes.clone(),
                seed: rng.random(),
                clients: MIN_CLIENTS.max((per_second / ROUNDS_PER_CLIENT) as u32),
                per_second,
                call_limit: CALL_TIMEOUT,
                clock,
                ledger: Ledger::in_file(&dir.join(format!("acknowledged-{}", kind.name())))?,
                meter: meter.clone(),
            })
        };
        let mut loads = Vec::new();
        let mut uploads = None;
        let mut acknowledged_blobs = None;
        if work.refs > 0.0 {
            let options = options(Kind::Refs, work.refs)?;
            loads.push((
                Kind::Refs,
                Load::start(Refs::new(work.names, work.fetches), options)?,
            ));
        }
        if work.blobs > 0.0 {
            let options = options(Kind::Blobs, work.blobs)?;
            uploads = Some(options.ledger.clone());
            acknowledged_blobs = Some(options.ledger.clone());
            let blobs = Blobs::new(work.blob_bytes);
            loads.push((Kind::Blobs, Load::start(blobs, options)?));
        }
        if work.artifacts > 0.0 {
            let options = options(Kind::Artifacts, work.artifacts)?;
            let artifacts = Artifacts {
                keys: ARTIFACTS,
                pulls: PULL_PERCENT,
            };
            loads.push((Kind::Artifacts, Load::start(artifacts, options)?));
        }
        if work.presence > 0.0 {
            let options = options(Kind::Presence, work.presence)?;
            let presence = Presence::new(DIGESTS, uploads);
            loads.push((Kind::Presence, Load::start(presence, options)?));
        }
        if work.results > 0.0 {
            let options = options(Kind::Results, work.results)?;
            let results = Results {
                actions: ACTIONS,
                values: VALUES,
            };
            loads.push((Kind::Results, Load::start(results, options)?));
        }
        ensure!(!loads.is_empty(), "the scenario has no workload");
        let builds = work
            .builds
            .then(|| start_builds(builders, nodes.clone(), seed))
            .transpose()?;
        let start_reading = |acknowledged_blobs: Ledger| {
            let options = Options {
                nodes,
                seed,
                clients: 1,
                per_second: READS_PER_SECOND,
                call_limit: CALL_TIMEOUT,
                clock,
                ledger: Ledger::default(),
                meter: Meter::default(),
            };
            Load::start(RetryingReads { acknowledged_blobs }, options)
        };
        let reading = acknowledged_blobs.map(start_reading).transpose()?;
        Ok(RunningWorkloads {
            loads,
            builds,
            reading,
            meter,
            clock,
        })
    }

    /// Waits until each workload has done about as much additional work as it would do in `seconds`
    /// without faults.
    pub(super) fn wait_for_progress(&self, work: Work, seconds: f64) -> Result<()> {
        for (kind, load) in &self.loads {
            let rate = match kind {
                Kind::Refs => work.refs,
                Kind::Blobs => work.blobs,
                Kind::Artifacts => work.artifacts,
                Kind::Presence => work.presence,
                Kind::Results => work.results,
            };
            // At most every third round adds nothing to the history.
            let more = (rate * seconds / 3.0).ceil() as usize;
            let limit = PROGRESS_TIMEOUT.mul_f64(busy());
            load.reach(load.context().history.len() + more, limit)?;
        }
        if let Some((builds, _)) = &self.builds {
            builds.more(1, BUILD_TIMEOUT)?;
        }
        Ok(())
    }

    /// Stops the workloads after their current rounds.
    pub(super) fn finish(self) -> Result<WorkloadResults> {
        let built = self.builds.map(|(builds, balancer)| {
            let built = builds.finish();
            drop(balancer);
            built
        });
        let reading = self.reading.map(Load::finish).transpose()?;
        let parts = self.loads.into_iter().map(|(kind, load)| {
            let done = load.finish()?;
            Ok(WorkloadResult { kind, done })
        });
        let parts = parts.collect::<Result<_>>()?;
        let ensure_counts = reading.as_ref().map_or(Ok(()), LoadResult::ensure_passed);
        Ok(WorkloadResults {
            parts,
            calls: self.meter.report(),
            reads: reading.map_or_else(Vec::new, |done| done.history),
            reading: ensure_counts,
            built,
        })
    }
}

fn start_builds(
    builders: Option<&Builders>,
    nodes: Nodes,
    seed: u64,
) -> Result<(Builds, Balancer)> {
    let Builders { trial, bst } =
        builders.context("real builds need a fleet that the run starts")?;
    let balancer = Balancer::start(nodes)?;
    let dir = trial.dir().join("project");
    let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, seed)?;
    let gate = Gate::new([balancer.url.clone()]);
    Ok((Builds::start(trial, bst, project, gate, true)?, balancer))
}
