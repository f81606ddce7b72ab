//! Execution of one drill.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
use rand::{SeedableRng, rngs::SmallRng};

use super::{
    Case, Check, Outcome, Volumes,
    builds::Developers,
    safe_to_stop,
    service::{self, Probe, Pushed},
    setup::Cluster,
};
use crate::{
    Trial,
    chaos::run::{busy, contention::Contention},
    checkers::invariants::{agreement, logs},
    faults::nemesis::{self, Fault},
    harness::{process::PANIC, wait::eventually},
    workloads::buildstream::{BuildStream, Release},
};

/// Timeout of a whole case.
const CASE_TIMEOUT: Duration = Duration::from_secs(900);

/// Interval between calls of [`Fault::tick`].
const TICK: Duration = Duration::from_millis(250);

/// Timeout, on an idle machine, for conditions that need at most an election.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs a case on a new cluster.
#[must_use]
pub fn run(case: Case) -> Outcome {
    let shared = Arc::new(Mutex::new(Outcome::new(case)));
    let result = shared.clone();
    let contention = Contention::watch();
    let attempt = Trial::attempt(case.drill.fault, CASE_TIMEOUT, move |trial| {
        trial.step(case);
        let mut outcome = Outcome::new(case);
        let executed = Run::prepare(trial, &mut outcome).and_then(Run::execute);
        outcome.note(Check::Recovery, executed);
        if logs::any_log_contains(trial.dir(), PANIC) {
            outcome.note::<()>(Check::Recovery, Err(anyhow!("a log has a panic")));
        }
        *result.lock() = outcome.clone();
        ensure!(outcome.problems.is_empty(), "a check failed");
        Ok(())
    });
    let mut outcome = shared.lock().clone();
    outcome.overload = contention.overload();
    if let Err((error, kept)) = attempt {
        // A case that hung has recorded nothing.
        if outcome.problems.is_empty() {
            outcome.note::<()>(Check::Recovery, Err(error));
        }
        outcome.kept = Some(kept);
    }
    outcome
}

struct Run<'a> {
    // Fields drop in this order, so a frozen volume is thawed before its node is killed.
    fault: Box<dyn Fault>,
    cluster: Cluster,
    developers: Developers,
    /// Pushes that were acknowledged before the fault.
    earlier: Vec<Pushed>,
    rng: SmallRng,
    outcome: &'a mut Outcome,
}

impl<'a> Run<'a> {
    fn prepare(trial: &Trial, outcome: &'a mut Outcome) -> Result<Run<'a>> {
        let case = outcome.case;
        let bst = BuildStream::install(trial, Release::Two)?;
        let cluster = Cluster::start(trial, case)?;
        let fleet = &cluster.fleet;
        let probe = Probe::start(fleet)?;
        let since = Instant::now();
        eventually("service before the fault", wait_timeout(), || {
            probe.served(&fleet.members(), since)
        })?;
        let earlier = probe.acknowledged();
        drop(probe);
        fleet.change_state(0)?;
        Ok(Run {
            fault: (nemesis::find(case.drill.fault)?.make)(case.seed),
            developers: Developers::prepare(fleet, bst)?,
            cluster,
            earlier,
            rng: SmallRng::seed_from_u64(case.seed),
            outcome,
        })
    }

    fn execute(mut self) -> Result<()> {
        let fault = self.outcome.case.drill.fault;
        self.cluster.fleet.events().enter("inject", fault.into());
        let injected = self.fault.inject(&mut self.cluster.fleet);
        injected.context("the fault cannot be injected")?;
        let probe = Probe::start(&self.cluster.fleet)?;
        let stopped = self.during_fault(&probe)?;

        self.cluster.fleet.events().enter("heal", fault.into());
        let healed = self.fault.heal(&mut self.cluster.fleet);
        let healed_at = Instant::now();
        self.outcome.note(Check::Recovery, healed);
        if let Some(stopped) = stopped {
            self.cluster.fleet.start_after_exit(stopped)?;
        }
        self.after_healing(&probe, healed_at)
    }

    /// Runs the checks of a degraded cluster. Returns the node that was stopped, if it has not
    /// exited.
    fn during_fault(&mut self, probe: &Probe) -> Result<Option<usize>> {
        let since = Instant::now();
        let drill = self.outcome.case.drill;
        let victims = self.fault.victims().to_vec();
        let disabled = if drill.disables_victims {
            &victims[..]
        } else {
            &[]
        };
        let builds = self.start_builds(&victims)?;
        while since.elapsed() < drill.reported_within || !builds.iter().all(JoinHandle::is_finished)
        {
            self.fault.tick(&mut self.cluster.fleet, 0.0)?;
            thread::sleep(TICK);
        }
        for build in builds {
            let built = build.join().map_err(|_| anyhow!("a build panicked"))?;
            self.outcome.builds += 1;
            self.outcome.failed_builds += usize::from(built.is_err());
            self.outcome.note(Check::Builds, built);
        }

        let serving = self.cluster.running(disabled)?;
        self.outcome.needed_healing = !self.cluster.can_take_pushes(&serving);
        if !self.outcome.needed_healing {
            self.check_service(probe, &serving, since);
        }
        if self.cluster.have_all_blobs(&serving) {
            let read = eventually("reads during the fault", wait_timeout(), || {
                service::read_back(&self.cluster.fleet, &serving, &self.earlier)
            });
            self.outcome.note(Check::Reads, read);
        }
        match safe_to_stop::choose(&mut self.cluster, disabled, &mut self.rng)? {
            Some(safe) => self.check_stop(probe, safe, disabled),
            None => Ok(None),
        }
    }

    /// Starts one build through a victim and one through another node. Skips nodes that are down.
    fn start_builds(&mut self, victims: &[usize]) -> Result<Vec<JoinHandle<Result<()>>>> {
        let mut running = self.cluster.running(&[])?;
        running.retain(|number| self.developers.has_config_for(*number));
        let victim = victims.iter().find(|number| running.contains(number));
        let other = running.iter().find(|number| Some(*number) != victim);
        let fleet = &self.cluster.fleet;
        let mut builds = Vec::new();
        if let Some(other) = other {
            builds.push(self.developers.build(fleet, *other)?);
        }
        if let Some(victim) = victim {
            if self.outcome.case.drill.serves_until_replaced && self.cluster.can_replace_leader() {
                fleet.wait_other_leader(*victim)?;
            }
            builds.push(self.developers.build(fleet, *victim)?);
        }
        Ok(builds)
    }

    fn after_healing(&mut self, probe: &Probe, healed_at: Instant) -> Result<()> {
        let members = self.cluster.fleet.members();
        if self.outcome.needed_healing {
            self.check_service(probe, &members, healed_at);
        }
        let recovered = self.cluster.fleet.wait_members();
        self.outcome.note(Check::Recovery, recovered);
        let fleet = &self.cluster.fleet;
        let since = Instant::now();
        let served = eventually("service through all nodes", wait_timeout(), || {
            probe.served(&members, since)
        });
        self.outcome.note(Check::Service, served);

        let acknowledged = probe.acknowledged();
        let read = eventually("everything that was acknowledged", wait_timeout(), || {
            service::read_back(fleet, &members, &self.earlier)?;
            service::read_back_once(fleet, &members, &acknowledged)
        });
        self.outcome.note(Check::Reads, read);
        if self.outcome.stops == 0 {
            self.stop_in_healed_cluster(probe)?;
        }
        probe.stop();
        let agreed = agreement::wait(&self.cluster.fleet, wait_timeout());
        self.outcome.note(Check::EqualState, agreed);
        Ok(())
    }

    fn stop_in_healed_cluster(&mut self, probe: &Probe) -> Result<()> {
        // A redundant cluster must report some node as safe to stop, or this check would be
        // vacuous.
        let case = self.outcome.case;
        let is_redundant = case.nodes > 2 && case.volumes == Volumes::Equal;
        let safe = eventually("the status to name a node", 4 * wait_timeout(), || {
            let safe = safe_to_stop::choose(&mut self.cluster, &[], &mut self.rng)?;
            ensure!(safe.is_some() || !is_redundant, "none is safe to stop");
            Ok(safe)
        });
        if let Some(Some(safe)) = self.outcome.note(Check::SafeToStop, safe)
            && let Some(stuck) = self.check_stop(probe, safe, &[])?
        {
            self.cluster.fleet.start_after_exit(stuck)?;
        }
        Ok(())
    }

    /// Checks that these nodes accept pushes now, and measures their longest outage after `since`.
    fn check_service(&mut self, probe: &Probe, nodes: &[usize], since: Instant) {
        let limit = self.outcome.case.drill.resumes_within.mul_f64(busy());
        let now = Instant::now();
        let served = eventually("service to resume", limit, || probe.served(nodes, now));
        let in_time = served.and_then(|()| {
            let outage = probe.longest_gap(nodes, since);
            self.outcome.outage = Some(outage);
            ensure!(outage <= limit, "no push for {outage:?}, limit {limit:?}");
            Ok(())
        });
        self.outcome.note(Check::Service, in_time);
    }

    /// Stops a node, checks that service continues, and restarts the node. Returns the node instead
    /// if it has not exited.
    fn check_stop(
        &mut self,
        probe: &Probe,
        safe: usize,
        disabled: &[usize],
    ) -> Result<Option<usize>> {
        self.outcome.stops += 1;
        let served = safe_to_stop::stop(&mut self.cluster, safe, disabled, probe, wait_timeout());
        self.outcome.note(Check::SafeToStop, served);
        if !self.cluster.fleet.has_ended(safe)? {
            return Ok(Some(safe));
        }
        self.cluster.fleet.revive(safe)?;
        Ok(None)
    }
}

fn wait_timeout() -> Duration {
    WAIT_TIMEOUT.mul_f64(busy())
}
