//! Generates fault scripts from a seed, and runs them.

use std::{
    fmt, thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Fault, Kind, find};
use crate::harness::fleet::Fleet;

/// Interval between the ticks of active faults.
const TICK: Duration = Duration::from_millis(500);

/// One fault of a step, with its seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// See [`Kind::name`].
    pub fault: String,
    /// Seed of its random choices.
    pub seed: u64,
}

/// Faults that are active at the same time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The faults in injection order, except that those that lose replicas go first. They are
    /// healed in reverse order.
    pub orders: Vec<Order>,
    /// Duration of the step, in milliseconds.
    pub(crate) hold_ms: u64,
}

/// A sequence of steps. It is printed as JSON, from which it can be replayed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Script {
    /// The seed from which the script was generated.
    pub seed: u64,
    pub steps: Vec<Step>,
}

impl Script {
    /// Generates `steps` random steps. Each has up to `at_once` of the named faults, and lasts
    /// between half of `hold` and `hold`. No step has two faults that lose replicas, because
    /// together they could lose every replica of a blob.
    pub(crate) fn draw(
        seed: u64,
        steps: usize,
        at_once: usize,
        hold: Duration,
        names: &[&str],
    ) -> Result<Script> {
        ensure!(!names.is_empty() && at_once > 0, "no faults to choose from");
        let kinds = names.iter().map(|name| find(name));
        let kinds: Vec<&Kind> = kinds.collect::<Result<_>>()?;
        let mut rng = SmallRng::seed_from_u64(seed);
        let draw_step = |_| {
            let mut drawn: Vec<&Kind> = Vec::new();
            for _ in 0..=rng.random_range(0..at_once) {
                let kind = kinds[rng.random_range(0..kinds.len())];
                let is_new = drawn.iter().all(|other| other.name != kind.name);
                let loses = kind.loses_copies && drawn.iter().any(|other| other.loses_copies);
                if is_new && !loses {
                    drawn.push(kind);
                }
            }
            let orders = drawn.iter().map(|kind| Order {
                fault: kind.name.into(),
                seed: rng.random(),
            });
            let orders = orders.collect();
            let half = hold.as_millis() as u64 / 2;
            let hold_ms = rng.random_range(half..=2 * half);
            Step { orders, hold_ms }
        };
        let steps = (0..steps).map(draw_step).collect();
        Ok(Script { seed, steps })
    }

    /// Returns a script with one step of one fault.
    pub fn just(fault: &str, seed: u64, hold: Duration) -> Script {
        let order = Order {
            fault: fault.into(),
            seed,
        };
        let step = Step {
            orders: vec![order],
            hold_ms: hold.as_millis() as u64,
        };
        Script {
            seed,
            steps: vec![step],
        }
    }

    /// Runs all steps. Calls `check` after each step has healed and the members serve again. An
    /// error from `check` ends the run.
    pub fn run(
        &self,
        fleet: &mut Fleet,
        check: impl FnMut(&mut Fleet, &Step) -> Result<()>,
    ) -> Result<()> {
        self.run_watched(fleet, |_, _| Ok(()), check)
    }

    /// Like [`run`](Self::run), but also calls `watch` in each step, just before its faults are
    /// healed.
    pub(crate) fn run_watched(
        &self,
        fleet: &mut Fleet,
        mut watch: impl FnMut(&mut Fleet, &[Hit<'_>]) -> Result<()>,
        mut check: impl FnMut(&mut Fleet, &Step) -> Result<()>,
    ) -> Result<()> {
        fleet.events().enter("script", json!(self));
        for step in &self.steps {
            step.run(fleet, &mut watch)
                .and_then(|()| check(fleet, step))
                .with_context(|| format!("in {step} of the script {}", json!(self)))?;
        }
        Ok(())
    }
}

impl Step {
    fn run(
        &self,
        fleet: &mut Fleet,
        watch: &mut impl FnMut(&mut Fleet, &[Hit<'_>]) -> Result<()>,
    ) -> Result<()> {
        let mut faults: Vec<ActiveFault<'_>> = Vec::new();
        for order in &self.orders {
            let kind = find(&order.fault)?;
            ensure!(kind.fits(fleet), "{} needs {:?}", kind.name, kind.needs);
            let fault = (kind.make)(order.seed);
            faults.push(ActiveFault { kind, order, fault });
        }
        // Faults that lose replicas change the membership, which needs a quorum. They are therefore
        // injected first and healed last.
        faults.sort_by_key(|one| !one.kind.loses_copies);
        let loses_copies = faults.iter().any(|one| one.kind.loses_copies);
        let mut begun = 0;
        let injected = faults.iter_mut().try_for_each(|one| {
            begun += 1;
            one.inject(fleet)
        });
        let held = injected
            .and_then(|()| self.hold(fleet, &mut faults))
            .and_then(|()| {
                let hits = faults.iter().map(ActiveFault::hit);
                watch(fleet, &hits.collect::<Vec<_>>())
            });
        // Heal every fault whose injection began, even after an error.
        let mut outcome = held;
        for one in faults[..begun].iter_mut().rev() {
            outcome = outcome.and(one.heal(fleet));
        }
        outcome?;
        for one in &mut faults {
            one.fault.check_recovery(fleet)?;
        }
        fleet.wait_all_serving()?;
        fleet.wait_members()?;
        if loses_copies {
            fleet.wait_settled()?;
        }
        fleet.events().enter("healed", json!(self));
        Ok(())
    }

    fn hold(&self, fleet: &mut Fleet, faults: &mut [ActiveFault<'_>]) -> Result<()> {
        let time = Duration::from_millis(self.hold_ms);
        let start = Instant::now();
        loop {
            let passed = start.elapsed().as_secs_f64() / time.as_secs_f64().max(1e-3);
            for one in &mut *faults {
                one.fault.tick(fleet, passed.min(1.0))?;
            }
            if passed >= 1.0 {
                return Ok(());
            }
            thread::sleep(TICK.min(time.saturating_sub(start.elapsed())));
        }
    }
}

/// An active fault and its victims.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hit<'a> {
    /// See [`Kind::name`].
    pub fault: &'static str,
    pub victims: &'a [usize],
}

/// A running fault of a script.
struct ActiveFault<'a> {
    kind: &'static Kind,
    order: &'a Order,
    fault: Box<dyn Fault>,
}

impl ActiveFault<'_> {
    fn hit(&self) -> Hit<'_> {
        Hit {
            fault: self.kind.name,
            victims: self.fault.victims(),
        }
    }

    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        if fleet.healthy().is_empty() {
            fleet
                .events()
                .enter("nobody is left for", json!(self.order));
            return Ok(());
        }
        fleet.events().enter("inject", json!(self.order));
        let injected = self.fault.inject(fleet);
        injected.with_context(|| format!("{} cannot be injected", self.order))
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        fleet.events().enter("heal", json!(self.order));
        let healed = self.fault.heal(fleet);
        healed.with_context(|| format!("{} cannot be healed", self.order))
    }
}

impl fmt::Display for Order {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} of seed {}", self.fault, self.seed)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, order) in self.orders.iter().enumerate() {
            write!(out, "{}{order}", if number == 0 { "" } else { " with " })?;
        }
        write!(out, " for {} ms", self.hold_ms)
    }
}
