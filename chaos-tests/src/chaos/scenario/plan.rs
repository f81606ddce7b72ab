//! The fault plans of scenarios, from which a seed selects the times and victims.

use std::time::Duration;

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::faults::nemesis::{Order, Script, Step};

/// Substitutes for faults that this machine does not support.
const FALLBACK_FAULTS: [&str; 2] = ["kill", "pause"];

/// Faults that are active at the same time.
#[derive(Clone, Copy, Debug)]
pub struct Turn {
    pub faults: &'static [&'static str],
    pub(crate) hold_ms: u64,
}

/// Faults of a scenario.
#[derive(Clone, Copy, Debug)]
pub enum Plan {
    /// No faults for the given time.
    Calm { hold_ms: u64 },
    /// The given turns in sequence, repeated `times` times.
    Turns {
        turns: &'static [Turn],
        times: usize,
    },
    /// Faults chosen at random from the given list.
    Random {
        faults: &'static [&'static str],
        steps: usize,
        at_once: usize,
        hold_ms: u64,
    },
}

impl Plan {
    /// Returns the names of all faults that the plan may inject.
    #[must_use]
    pub fn faults(&self) -> Vec<&'static str> {
        match self {
            Plan::Calm { .. } => Vec::new(),
            Plan::Turns { turns, .. } => {
                let all = turns.iter().flat_map(|turn| turn.faults);
                all.copied().collect()
            }
            Plan::Random { faults, .. } => faults.to_vec(),
        }
    }

    /// See [`Scenario::script`](super::Scenario::script).
    pub(super) fn script(&self, seed: u64, has: impl Fn(&str) -> bool) -> Result<Script> {
        let mut rng = SmallRng::seed_from_u64(seed);
        let supported = |faults: &'static [&'static str]| -> Vec<&'static str> {
            let mut supported = faults.to_vec();
            supported.retain(|name| has(name));
            supported
        };
        match *self {
            Plan::Calm { hold_ms } => Ok(Script {
                seed,
                steps: vec![Step {
                    orders: Vec::new(),
                    hold_ms,
                }],
            }),
            Plan::Turns { turns, times } => {
                let mut steps = Vec::new();
                for turn in (0..times).flat_map(|_| turns) {
                    let mut faults = supported(turn.faults);
                    if faults.is_empty() {
                        faults.push(FALLBACK_FAULTS[rng.random_range(0..FALLBACK_FAULTS.len())]);
                    }
                    let orders = faults.into_iter().map(|fault| Order {
                        fault: fault.into(),
                        seed: rng.random(),
                    });
                    steps.push(Step {
                        orders: orders.collect(),
                        hold_ms: turn.hold_ms,
                    });
                }
                Ok(Script { seed, steps })
            }
            Plan::Random {
                faults,
                steps,
                at_once,
                hold_ms,
            } => {
                let mut faults = supported(faults);
                if faults.is_empty() {
                    faults.extend(FALLBACK_FAULTS);
                }
                let hold = Duration::from_millis(hold_ms);
                Script::draw(seed, steps, at_once, hold, &faults)
            }
        }
    }
}
