//! Makes the allocator return free memory before the process reaches its limit (docs/adr/0038).

use std::{
    fs, io, thread,
    time::{Duration, Instant},
};

/// Free memory is returned at least so often, so that resident memory shows what is in use.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
const SHORTEST_PAUSE: Duration = Duration::from_millis(20);

/// More than resident memory grows in a second.
const GROWTH_BYTES: f64 = (1 << 30) as f64;

// SAFETY: this is its signature in `mimalloc.h`. Any thread may call it at any time.
#[expect(unsafe_code, reason = "the crate mimalloc has no binding for it")]
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

/// Starts a thread that does so for as long as the process runs.
pub(crate) fn stay_below(limit: u64) -> io::Result<()> {
    let watch = move || {
        let mut collected = Instant::now();
        loop {
            let room = resident_bytes().map_or(limit, |used| (limit / 4 * 3).saturating_sub(used));
            if room == 0 || collected.elapsed() >= LONGEST_PAUSE {
                mi_collect(true);
                collected = Instant::now();
            }
            let pause = Duration::from_secs_f64(room as f64 / GROWTH_BYTES);
            thread::sleep(pause.clamp(SHORTEST_PAUSE, LONGEST_PAUSE));
        }
    };
    thread::Builder::new()
        .name("allocator".into())
        .spawn(watch)
        .map(drop)
}

/// None without `/proc`, or without a free file descriptor.
fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|it| it.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}
