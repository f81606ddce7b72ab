//! Executes a run on any cluster: starts the workloads, injects the faults, and runs the checkers.

use std::{ops::Range, path::Path, time::Duration};

use anyhow::{Result, anyhow, ensure};
use serde_json::json;

use super::{
    cluster_under_test::ClusterUnderTest,
    contention::Contention,
    judge::{Terms, judge},
    read_back,
    record::{self, Record},
    report::{COURSE, Report},
    timeline::WORK_BEGINS,
    workloads::{Built, Kind, RunningWorkloads, WorkloadResult, WorkloadResults},
};
use crate::{
    chaos::scenario::{Limits, Work},
    checkers::{
        history::{Clock, Operation, Outcome},
        invariants::{
            availability, convergence,
            levels::{self, Usage},
            pace,
        },
        oracle::unreliable::UnreliableSpans,
    },
    workloads::{
        builds::Builders,
        load::{
            content::Digest,
            ledger,
            meter::{self, Rpc},
        },
    },
};

/// Upper bound on the wait for the cluster to settle. The run must report the unsettled nodes
/// before it is killed as hung.
const MAX_SETTLE_TIME: Duration = Duration::from_secs(600);

/// Amount of work before and after the faults, in seconds on an idle machine.
const WARM_UP: f64 = 1.5;
const COOL_DOWN: f64 = 1.0;

/// Time after the last fault in which nodes may still lack a quorum. A connection that the fault
/// has broken silently is replaced only when its keepalive fails, after up to 10 s.
const RECONNECT_MICROS: u64 = 12_000_000;

/// Amount of work between two rounds of faults, in seconds on an idle machine.
const BETWEEN_ROUNDS: f64 = 30.0;

/// Specification of a run.
pub(super) struct RunSpec<'a> {
    pub(super) name: &'a str,
    /// Seed of the run, as it is printed.
    pub(super) seed: u64,
    /// Seed of the workloads. It equals `seed`, unless the cluster may have seen that seed before.
    pub(super) work_seed: u64,
    pub(super) work: Work,
    pub(super) limits: Limits,
    pub(super) is_calm: bool,
    /// The build tools, which are required if the work includes real builds.
    pub(super) builders: Option<Builders>,
    /// Lease of blobs and refs, if it is shorter than a run.
    pub(super) lease: Option<Duration>,
    /// Time after which no further round of faults begins.
    pub(super) lasting: Duration,
}

/// Input of the checkers, collected when the workloads have ended.
struct CheckerInput {
    parts: Vec<WorkloadResult>,
    /// See [`WorkloadResults`].
    calls: meter::Report,
    reads: Vec<Operation>,
    reading: Result<()>,
    clock: Clock,
    /// The interval from the first call to the end of the workloads.
    work_interval: Range<u64>,
    /// The part of that interval in which faults were active.
    faults: Range<u64>,
    /// Resource usage between the rounds of faults, with its time.
    usage: Vec<(u64, Usage)>,
    /// `true` if the cluster has recovered.
    has_recovered: bool,
    /// Factor by which time limits are widened, because other programs took the processors.
    slack: f64,
}

/// Returns the time within which the cluster must settle.
pub(super) fn settled_within(limits: Limits, slack: f64) -> Duration {
    limits.settled.mul_f64(slack).min(MAX_SETTLE_TIME)
}

/// Results of a run, for further checks.
#[derive(Default)]
pub(super) struct Executed {
    /// The pushes of refs, and reads of them.
    pub(super) pushes: Vec<Operation>,
    /// Blob reads that were retried until they got a response.
    pub(super) reads: Vec<Operation>,
    /// Acknowledged blobs.
    pub(super) acknowledged_blobs: Vec<Digest>,
    /// `true` if every node has reported full replication, based on a comparison with its peers
    /// that it made after the last write.
    pub(super) is_settled: bool,
    /// [`Limits::restart`], widened for the contention during the faults.
    pub(super) restart_limit: Option<Duration>,
}

/// Executes a run and adds its results to the report. Writes all files to `dir`.
pub(super) fn execute(
    cluster: &mut dyn ClusterUnderTest,
    spec: &RunSpec<'_>,
    dir: &Path,
    report: &mut Report,
) -> Result<Executed> {
    let contention = Contention::watch();
    let inside = cluster.enter()?;
    let running = RunningWorkloads::start(
        spec.work,
        cluster.clients(),
        spec.work_seed,
        dir,
        spec.builders.as_ref(),
    )?;
    drop(inside);
    let clock = running.clock;
    cluster.note(WORK_BEGINS, json!({"seed": spec.work_seed}));

    // The responses that clients received are checked even if this part of the run fails.
    let begin = clock.now();
    let mut faults = 0..0;
    let mut usage = Vec::new();
    let outcome = running
        .wait_for_progress(spec.work, WARM_UP)
        .and_then(|()| {
            faults.start = clock.now();
            let injected = inject_rounds(cluster, spec, &running, &mut usage);
            faults.end = clock.now();
            injected
        })
        .and_then(|()| running.wait_for_progress(spec.work, COOL_DOWN));
    let work_interval = begin..clock.now();
    let has_recovered = outcome.is_ok();
    note(report, COURSE, outcome);
    cluster.note("work ends", json!({}));
    let WorkloadResults {
        parts,
        calls,
        reads,
        reading,
        built,
    } = running.finish()?;
    let slack = contention.limit_factor();
    cluster.note("limits of time are wider by", json!(slack));
    let limit = settled_within(spec.limits, slack);
    let is_settled = has_recovered && settle(cluster, limit, report);
    if let Some(built) = built {
        note(
            report,
            "builds",
            pull_builds(cluster, spec, built, has_recovered),
        );
    }
    let input = CheckerInput {
        parts,
        calls,
        reads,
        reading,
        clock,
        work_interval,
        faults,
        usage,
        has_recovered,
        slack,
    };
    let executed = run_checkers(cluster, spec, input, dir, report)?;
    Ok(Executed {
        is_settled,
        ..executed
    })
}

/// Injects the faults once, and then repeats them for the requested duration.
fn inject_rounds(
    cluster: &mut dyn ClusterUnderTest,
    spec: &RunSpec<'_>,
    running: &RunningWorkloads,
    usage: &mut Vec<(u64, Usage)>,
) -> Result<()> {
    cluster.inject_faults()?;
    while Duration::from_micros(running.clock.now()) < spec.lasting {
        running.wait_for_progress(spec.work, BETWEEN_ROUNDS)?;
        usage.extend(cluster.usage().map(|now| (running.clock.now(), now)));
        cluster.inject_faults()?;
    }
    Ok(())
}

/// Fails if a build failed, or cannot be pulled afterwards.
fn pull_builds(
    cluster: &dyn ClusterUnderTest,
    spec: &RunSpec<'_>,
    built: Built,
    has_recovered: bool,
) -> Result<()> {
    let (project, done) = built?;
    let counts = json!({"built": done.trees.len(), "pulls that found nothing": done.missed});
    cluster.note("builds", counts);
    if let Some(builders) = spec.builders.as_ref().filter(|_| has_recovered) {
        let _inside = cluster.enter()?;
        done.pull_in_turn(builders, &project, &cluster.urls())?;
    }
    Ok(())
}

/// Waits for the cluster to settle. Returns `true` if it does.
fn settle(cluster: &dyn ClusterUnderTest, limit: Duration, report: &mut Report) -> bool {
    let admins = cluster.admins();
    if admins.is_empty() {
        cluster.note("nobody can be asked whether all is settled", json!({}));
        return false;
    }
    cluster.note("waits until all is settled", json!({}));
    let settled = cluster.enter().and_then(|_inside| {
        if cluster.is_rotten() {
            convergence::wait_verified(&admins, limit)?;
        }
        convergence::wait_after_new_comparison(&admins, limit)
    });
    let is_settled = settled.is_ok();
    note(report, "convergence", settled);
    is_settled
}

fn run_checkers(
    cluster: &dyn ClusterUnderTest,
    spec: &RunSpec<'_>,
    input: CheckerInput,
    dir: &Path,
    report: &mut Report,
) -> Result<Executed> {
    let CheckerInput {
        parts,
        calls,
        reads,
        reading,
        clock,
        work_interval,
        faults,
        usage,
        has_recovered,
        slack,
    } = input;
    let mut times = Vec::new();
    let unreliable = UnreliableSpans::of(&cluster.cuts(clock));
    let degraded = faults.start..faults.end + (RECONNECT_MICROS as f64 * slack) as u64;
    let degraded = Vec::from_iter((!spec.is_calm).then_some(degraded));
    let terms = Terms::new(spec.work.reads, degraded, unreliable, spec.lease);
    note(report, "reading", reading);
    let kinds = parts.iter().map(|part| part.kind).collect();
    Record {
        scenario: spec.name.into(),
        seed: spec.seed,
        terms: terms.clone(),
        kinds,
    }
    .save(dir)?;
    let mut executed = Executed {
        reads,
        restart_limit: spec.limits.times(slack).restart,
        ..Executed::default()
    };
    cluster.note("calls", json!(calls.summary().to_string()));
    for WorkloadResult { kind, done } in parts {
        let name = kind.name();
        note(report, name, done.ensure_passed());
        let mut entries = done.ledger.entries();
        entries.retain(|entry| !terms.unreliable.covers(entry.at));
        let ended = read_back::ended(&mut entries, spec.lease, clock);
        let counts = json!({
            "load": name, "operations": done.history.len(), "acknowledged": entries.len(),
            "counts": done.counts,
        });
        cluster.note("done", counts);
        report.acknowledged += entries.len() as u64;
        executed.acknowledged_blobs.extend(ledger::blobs(&entries));
        let mut history = done.history;
        let succeeded = history.iter().filter(|op| op.outcome == Outcome::Ok);
        times.extend(succeeded.map(|op| (op.start, op.end)));
        // The read-back is only guaranteed to succeed on a cluster that has recovered.
        if has_recovered {
            for read in [
                read_back::all(cluster, spec.seed, &entries, clock, report),
                read_back::complete_or_absent(cluster, &ended, clock, report),
            ] {
                match read {
                    Ok(read) => history.extend(read),
                    Err(error) => note(report, name, Err(error)),
                }
            }
        }
        record::save_history(dir, kind, &history)?;
        let verdict = judge(kind, &terms, &history);
        report.operations += verdict.operations as u64;
        note(report, name, verdict.ensure_passed());
        if matches!(kind, Kind::Refs | Kind::Artifacts) {
            report.ref_operations += verdict.operations as u64;
            executed.pushes.extend(history);
        }
    }
    report.levels = levels::by_quarter(&usage, &times);
    note(report, "levels", levels::check(&report.levels));
    let limits = spec.limits.times(slack);
    note(
        report,
        "availability",
        check_availability(&calls, limits, spec.is_calm),
    );
    if let Some(min_pace) = limits.pace.filter(|_| has_recovered) {
        let ends: Vec<_> = times.iter().map(|(_, end)| *end).collect();
        let kept = pace::check(&ends, &work_interval, &faults, min_pace);
        note(report, "pace", kept);
    }
    Ok(executed)
}

/// Checks the availability limits of the RPCs that were called. If `requires_all` is set, every
/// call must also have succeeded.
fn check_availability(calls: &meter::Report, limits: Limits, requires_all: bool) -> Result<()> {
    let limit = |rpc, longest: Option<Duration>| {
        let was_called = calls.over_all(rpc).is_some();
        let longest_gap = longest.filter(|_| was_called)?;
        Some(availability::Limit {
            rpc,
            min_success_rate: if requires_all { 1.0 } else { 0.0 },
            longest_gap,
            min_requests: 1,
        })
    };
    if let Some(longest) = limits.slowest_push
        && let Some(row) = calls.over_all(Rpc::PushBlob)
    {
        let slowest = Duration::from_micros(row.latency(1.0));
        ensure!(
            slowest <= longest,
            "a push took {slowest:?}, {longest:?} is the limit"
        );
    }
    let all = [
        (Rpc::Read, limits.reads),
        (Rpc::BatchRead, limits.reads),
        (Rpc::FetchBlob, limits.pushes.filter(|_| requires_all)),
        (Rpc::PushBlob, limits.pushes),
    ];
    let limits: Vec<_> = all
        .into_iter()
        .filter_map(|(rpc, longest)| limit(rpc, longest))
        .collect();
    availability::check(calls, &limits)
}

/// Adds the error in `outcome`, if any, to the report as a problem.
pub(super) fn note(report: &mut Report, what: &str, outcome: Result<()>) {
    if let Err(error) = outcome {
        report.problems.push(format!("{what}: {error:#}"));
    }
}

/// Fails if the report contains any problem.
pub(super) fn conclusion(report: &Report) -> Result<()> {
    if report.problems.is_empty() {
        return Ok(());
    }
    Err(anyhow!("{}", report.problems.join("\n")))
}
