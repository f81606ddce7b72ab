//! Makes the allocator return free memory before the process reaches its limit (docs/adr/0038).

use std::{
    ffi::{c_int, c_long},
    fs, io, thread,
    time::{Duration, Instant},
};

/// Free memory is returned at least so often, so that resident memory shows what is in use.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
const SHORTEST_PAUSE: Duration = Duration::from_millis(20);

/// More than resident memory grows in a second.
const GROWTH_BYTES: f64 = (1 << 30) as f64;

/// Below this limit, freed pages are returned at once: sparsely used ones would take too much of it.
const LOW_LIMIT: u64 = 512 << 20;

/// `mi_option_purge_delay`, in milliseconds.
const PURGE_DELAY: c_int = 15;

// SAFETY: these are their signatures in `mimalloc.h`. They take no pointers and check their arguments.
#[expect(unsafe_code, reason = "the crate mimalloc has no bindings for them")]
unsafe extern "C" {
    safe fn mi_collect(force: bool);
    safe fn mi_option_set(option: c_int, value: c_long);
    #[cfg(test)]
    safe fn mi_option_get(option: c_int) -> c_long;
}

/// Does so for as long as the process runs. Call it before other threads are started.
pub(crate) fn stay_below(limit: u64) -> io::Result<()> {
    if limit < LOW_LIMIT {
        mi_option_set(PURGE_DELAY, 0);
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_option_has_not_moved_in_this_version_of_mimalloc() {
        assert_eq!(mi_option_get(PURGE_DELAY), 1_000);
    }
}
