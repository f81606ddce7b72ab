//! Polls with a timeout for conditions that cannot be awaited, such as the files and ports of other
//! processes.

use std::{
    fmt::Display,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail};

/// Minimum pause between probes. It is short compared with the waits, and long enough that a probe
/// that starts no process costs almost nothing.
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// The pause after a slow probe is this many times its duration, up to [`MAX_PAUSE`]. Otherwise a
/// wait for the status of unoptimised nodes would use the CPU that concurrent clusters need.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// Calls `probe` until it returns a value.
///
/// An error from the probe ends the wait immediately, because it means that the condition can no
/// longer be met. After `limit`, fails with an error that names `what`.
pub fn until<T>(
    what: impl Display,
    limit: Duration,
    mut probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let probed = Instant::now();
        if let Some(value) = probe()? {
            return Ok(value);
        }
        if start.elapsed() >= limit {
            bail!("timed out after {} s waiting for {what}", limit.as_secs());
        }
        thread::sleep((probed.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE));
    }
}

/// Retries `attempt` until it succeeds. After `limit`, fails with an error that names `what` and
/// includes the last failure.
pub fn eventually<T>(
    what: impl Display,
    limit: Duration,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let mut last = String::new();
    let waited = until(what, limit, || {
        let attempted = attempt().inspect_err(|error| last = format!("{error:#}"));
        Ok(attempted.ok())
    });
    waited.map_err(|error| anyhow!("{error}: {last}"))
}
