//! `chaos histories`: plays random operator histories, or replays a given one.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::Args;
use parking_lot::Mutex;

use super::{fresh_seed, minutes, print_line, smoke};
use crate::{
    chaos::histories::{Failure, History, Kind, Played, generate, shrink},
    harness::{
        object_storage::{Bucket, SharedStorage},
        program,
    },
};

#[derive(Args)]
pub(super) struct HistoriesArgs {
    /// Start no more histories after this many minutes. Without it, one history is played.
    #[arg(long)]
    minutes: Option<f64>,
    /// Seed of the first history; later histories use consecutive seeds. Defaults to a new seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of steps in each history.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..=1000))]
    steps: u16,
    /// Number of concurrent histories.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=64))]
    jobs: u8,
    /// Replay this history, in the format that a failure prints.
    #[arg(long, value_name = "HISTORY", conflicts_with_all = ["minutes", "seed", "steps"])]
    replay: Option<History>,
    /// Print this number of histories without playing them.
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["minutes", "replay"])]
    list: Option<u16>,
    /// Start more histories after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Time limit for shrinking each failure; 0 disables shrinking.
    #[arg(long, value_name = "MINUTES", default_value_t = 15)]
    shrink_minutes: u16,
    /// Another `weir` binary to test.
    #[arg(long, value_name = "PATH")]
    weir: Option<PathBuf>,
}

#[derive(Default)]
struct Totals {
    started: u64,
    passed: usize,
    steps: usize,
    buildstream_pulls: usize,
    /// The names of the failed histories.
    failures: BTreeMap<Kind, Vec<String>>,
}

/// Plays histories until the time is up. Returns `true` if all passed.
pub(super) fn run(args: &HistoriesArgs) -> Result<bool> {
    let limit = args.minutes.map(minutes).transpose()?;
    let first_seed = args.seed.map_or_else(fresh_seed, Ok)?;
    if let Some(count) = args.list {
        for seed in (0..count).map(|count| first_seed.wrapping_add(count.into())) {
            print_line(format!(
                "seed {seed}: {}",
                generate(seed, args.steps.into())
            ));
        }
        return Ok(true);
    }
    if let Some(weir) = &args.weir {
        program::select(weir)?;
    }
    smoke::prepare()?;
    let storage = SharedStorage::get()?;
    let start = Instant::now();
    let totals = Mutex::new(Totals::default());
    let next = || {
        let mut totals = totals.lock();
        let has_time =
            totals.started == 0 || limit.is_some_and(|duration| start.elapsed() < duration);
        let seed = first_seed.wrapping_add(totals.started);
        (has_time && (args.keep_going || totals.failures.is_empty())).then(|| {
            totals.started += 1;
            match &args.replay {
                Some(history) => ("replay".into(), history.clone()),
                None => (format!("seed {seed}"), generate(seed, args.steps.into())),
            }
        })
    };
    let work = || -> Result<()> {
        while let Some((name, history)) = next() {
            let played = history.attempt(storage.bucket());
            let played = played.with_context(|| history.replay_command())?;
            totals.lock().add(&name, &history, &played);
            match played.failure {
                None => print_line(format!("{name}: passed")),
                Some(failure) => args.report(&name, &history, &failure, storage.bucket()),
            }
        }
        Ok(())
    };
    let worked = thread::scope(|scope| {
        let jobs: Vec<_> = (0..args.jobs).map(|_| scope.spawn(work)).collect();
        jobs.into_iter()
            .try_for_each(|job| job.join().expect("trials catch panics"))
    });
    let totals = totals.into_inner();
    totals.print(start.elapsed());
    worked.map(|()| totals.failures.is_empty())
}

impl HistoriesArgs {
    fn report(&self, name: &str, history: &History, failure: &Failure, bucket: &Bucket) {
        print_line(format!(
            "{name}: {failure}\n  again: {}",
            history.replay_command()
        ));
        if self.shrink_minutes == 0 {
            return;
        }
        let end = Instant::now() + Duration::from_secs(60 * u64::from(self.shrink_minutes));
        let shrunk = shrink(history, failure.steps, |candidate| {
            let played = (Instant::now() < end).then(|| candidate.attempt(bucket))?;
            let again = played.ok()?.failure?;
            // The directory of the first failure is enough.
            let _ = fs::remove_dir_all(&again.kept);
            (again.kind == failure.kind).then_some(again.steps)
        });
        print_line(format!(
            "{name}: {} shrunk: {}",
            failure.kind,
            shrunk.replay_command()
        ));
    }
}

impl Totals {
    fn add(&mut self, name: &str, history: &History, played: &Played) {
        match &played.failure {
            Some(failure) => self
                .failures
                .entry(failure.kind)
                .or_default()
                .push(name.into()),
            None => {
                self.passed += 1;
                self.steps += history.step_count() - played.skipped.len();
                self.buildstream_pulls += usize::from(played.has_pulled_with_buildstream);
            }
        }
    }

    fn print(&self, elapsed: Duration) {
        let Totals {
            started,
            passed,
            steps,
            buildstream_pulls,
            ..
        } = self;
        print_line(format!(
            "\n{passed} of {started} histories passed in {} s, with {steps} steps; BuildStream \
             pulled at the end of {buildstream_pulls}",
            elapsed.as_secs()
        ));
        for (kind, names) in &self.failures {
            print_line(format!("{kind}: {}", names.join(", ")));
        }
    }
}
