//! Measures the latency of pushes at a steady rate, and the CPU usage of nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use weir_chaos_tests::{
    harness::{fleet::Fleet, process::processor_seconds},
    workloads::{client::BlockingClient, load::content::Digest},
};

/// Interval between measured pushes.
pub(crate) const PACE: Duration = Duration::from_millis(10);

/// Retention rules that keep every ref.
pub(crate) const KEEP_ALL: &str = "[[rule]]\nname = 'all'\nkeep = 'forever'\n";

/// Prints the header of the table that [`measure`] adds rows to.
pub(crate) fn print_header() {
    println!(
        "{:<34} {:>9} {:>9} {:>9} {:>7} {:>7} {:>7}",
        "pushes", "p50 ms", "p99 ms", "max ms", "count", "failed", "seconds"
    );
}

/// Pushes repeatedly while `action` runs, prints the latency of the pushes, and returns the client.
pub(crate) fn measure(
    client: BlockingClient,
    digest: Digest,
    what: &str,
    action: impl FnOnce() -> Result<()>,
) -> Result<BlockingClient> {
    let has_ended = Arc::new(AtomicBool::new(false));
    let ended = Arc::clone(&has_ended);
    let pushing = thread::spawn(move || {
        let mut took = Vec::new();
        let mut failed = 0;
        while !ended.load(Ordering::Relaxed) || took.is_empty() {
            let began = Instant::now();
            let pushed = client.push(&format!("urn:measured:{}", took.len()), digest);
            failed += usize::from(pushed.is_err());
            took.push(began.elapsed());
            thread::sleep(PACE.saturating_sub(began.elapsed()));
        }
        (client, took, failed)
    });
    let began = Instant::now();
    let result = action();
    let lasted = began.elapsed();
    has_ended.store(true, Ordering::Relaxed);
    let (client, mut took, failed) = pushing.join().expect("the pushing thread panicked");
    result?;
    took.sort();
    let at = |share: f64| took[((took.len() - 1) as f64 * share) as usize].as_secs_f64() * 1e3;
    println!(
        "{what:<34} {:>9.1} {:>9.1} {:>9.1} {:>7} {failed:>7} {:>7.1}",
        at(0.5),
        at(0.99),
        at(1.0),
        took.len(),
        lasted.as_secs_f64()
    );
    Ok(client)
}

/// Runs `action`, and returns the average number of cores that all nodes used, and its duration.
pub(crate) fn cores(fleet: &Fleet, action: impl FnOnce() -> Result<()>) -> Result<(f64, Duration)> {
    let began = Instant::now();
    let before = processor_seconds(&fleet.running_pids())?;
    action()?;
    let took = began.elapsed();
    let used = processor_seconds(&fleet.running_pids())? - before;
    Ok((used / took.as_secs_f64(), took))
}
