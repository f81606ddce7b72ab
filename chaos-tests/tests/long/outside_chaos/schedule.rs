//! The seed and length of a run, and the order of its faults.

use std::{
    env,
    fmt::Debug,
    str::FromStr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use rand::{Rng, SeedableRng, rngs::SmallRng, seq::SliceRandom};
use weir_chaos_tests::{
    Trial,
    faults::nemesis::{self, Fault},
    harness::fleet::Fleet,
};

const DEFAULT_MINUTES: f64 = 0.5;

/// Time beyond the length of a run for its setup, its remaining faults and its final checks.
const EXTRA_TIME: Duration = Duration::from_secs(900);

/// A run fails if a choice has not hit work in progress after this many passes through its
/// [`Deck`].
const MAX_PASSES: usize = 4;

/// Timeout of anything that a scenario waits for.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Schedule {
    pub(super) seed: u64,
    pub(super) rng: SmallRng,
    length: Duration,
    first_fault: Option<Instant>,
}

impl Schedule {
    /// Runs a scenario as a trial.
    pub(super) fn run(name: &'static str, scenario: fn(&Trial, Schedule) -> Result<()>) {
        let schedule = Self::from_environment().unwrap();
        let repeat = format!("WEIR_SEED={}", schedule.seed);
        Trial::run(name, schedule.length + EXTRA_TIME, move |trial| {
            trial.step(&repeat);
            scenario(trial, schedule).context(repeat)
        });
    }

    fn from_environment() -> Result<Self> {
        let seed = number("WEIR_SEED")?.unwrap_or_else(|| rand::random::<u32>().into());
        let minutes = number("WEIR_MINUTES")?.unwrap_or(DEFAULT_MINUTES);
        Ok(Self {
            seed,
            rng: SmallRng::seed_from_u64(seed),
            length: Duration::try_from_secs_f64(minutes * 60.0).context("WEIR_MINUTES")?,
            first_fault: None,
        })
    }

    /// Returns `true` until the length of the run has passed since the first call.
    pub(super) fn has_time(&mut self) -> bool {
        self.first_fault.get_or_insert_with(Instant::now).elapsed() < self.length
    }

    /// Returns a random fault duration. Some faults end before an election or a timeout, and some
    /// after.
    pub(super) fn fault_duration(&mut self) -> Duration {
        Duration::from_millis(self.rng.random_range(500..5_000))
    }

    /// Injects the [`nemesis`] fault of this name.
    pub(super) fn inject(&mut self, name: &str, fleet: &mut Fleet) -> Result<Box<dyn Fault>> {
        let mut fault = (nemesis::find(name)?.make)(self.rng.random());
        fault.inject(fleet)?;
        Ok(fault)
    }
}

/// Ends a fault, and waits until the cluster has recovered.
pub(super) fn heal(mut fault: Box<dyn Fault>, fleet: &mut Fleet) -> Result<()> {
    fault.heal(fleet)?;
    fault.check_recovery(fleet)?;
    fleet.wait_all_serving()?;
    fleet.wait_members()
}

/// Yields choices in random order, each once before any is repeated.
pub(super) struct Deck<T: 'static> {
    choices: &'static [T],
    undrawn: Vec<T>,
    without_hit: Vec<T>,
    draws: usize,
}

impl<T: Copy + PartialEq + Debug> Deck<T> {
    pub(super) fn new(choices: &'static [T]) -> Self {
        Self {
            choices,
            undrawn: Vec::new(),
            without_hit: choices.to_vec(),
            draws: 0,
        }
    }

    pub(super) fn draw(&mut self, rng: &mut SmallRng) -> T {
        if self.undrawn.is_empty() {
            self.undrawn = self.choices.to_vec();
            self.undrawn.shuffle(rng);
        }
        self.draws += 1;
        self.undrawn.remove(0)
    }

    /// Records that this choice has hit work in progress.
    pub(super) fn record_hit(&mut self, choice: T) {
        self.without_hit.retain(|other| *other != choice);
    }

    /// Returns whether every choice has had a hit. Fails if one has had none after [`MAX_PASSES`].
    pub(super) fn is_covered(&self) -> Result<bool> {
        let is_covered = self.without_hit.is_empty();
        ensure!(
            is_covered || self.draws < self.choices.len() * MAX_PASSES,
            "{:?} never hit work in progress",
            self.without_hit
        );
        Ok(is_covered)
    }
}

fn number<T: FromStr>(variable: &str) -> Result<Option<T>> {
    let parse = |text: String| {
        let parsed = text.trim().parse();
        parsed.map_err(|_| anyhow!("{variable} must be a number, not {text:?}"))
    };
    env::var(variable).ok().map(parse).transpose()
}
