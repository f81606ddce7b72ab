//! Makes the allocator return free memory before the process reaches its limit
//! (docs/design/build.md#returning-free-memory).

use std::{
    fs, io,
    sync::OnceLock,
    thread,
    time::{Duration, Instant},
};

/// Maximum interval between two returns of free memory to the operating system, so that resident
/// memory reflects actual use.
const MAX_PAUSE: Duration = Duration::from_secs(5);
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// Upper bound on how much resident memory can grow in one second.
const MAX_GROWTH_BYTES_PER_SECOND: f64 = (1 << 30) as f64;

/// Memory limit below which freed pages are returned immediately, because sparsely used pages would
/// take up too much of the limit.
const LOW_LIMIT: u64 = 512 << 20;

/// Returns the bytes that are allocated. A program sets it if its allocator counts them, and a node
/// then logs them for the tests that look for leaks.
pub static HEAP_COUNTER: OnceLock<fn() -> usize> = OnceLock::new();

/// The allocator of the C library, which zstd and the TLS library use.
#[cfg(target_env = "gnu")]
mod glibc {
    use std::{ffi::c_int, thread::available_parallelism};

    const M_ARENA_MAX: c_int = -8;
    const CORES_PER_ARENA: usize = 4;

    // SAFETY: these are their signatures in `malloc.h`. They take no pointers, and are thread-safe.
    #[expect(unsafe_code, reason = "the standard library has no bindings for them")]
    unsafe extern "C" {
        safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        pub(super) safe fn malloc_trim(keep_bytes: usize) -> c_int;
    }

    /// By default there are eight arenas for each core, and over the months each comes to hold the
    /// freed megabytes of a zstd context.
    pub(super) fn limit_arenas() {
        let arenas =
            available_parallelism().map_or(1, |cores| cores.get().div_ceil(CORES_PER_ARENA));
        mallopt(M_ARENA_MAX, arenas as c_int);
    }
}

/// Starts a thread that makes the allocator return free memory periodically and whenever the
/// process nears `limit`. Must be called before other threads are started.
pub fn stay_below(limit: u64) -> io::Result<()> {
    if limit < LOW_LIMIT {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);
    }
    #[cfg(target_env = "gnu")]
    glibc::limit_arenas();
    let watch = move || {
        let mut due = Instant::now() + MAX_PAUSE;
        loop {
            let headroom =
                resident_bytes().map_or(limit, |used| (limit / 4 * 3).saturating_sub(used));
            let is_due = Instant::now() >= due;
            if headroom == 0 || is_due {
                mimalloc::collect(true);
                #[cfg(target_env = "gnu")]
                glibc::malloc_trim(0);
            }
            if is_due {
                due = Instant::now() + MAX_PAUSE;
                if let Some(count) = HEAP_COUNTER.get() {
                    tracing::debug!(heap_bytes = count(), "free memory was returned");
                }
            }
            let pause = Duration::from_secs_f64(headroom as f64 / MAX_GROWTH_BYTES_PER_SECOND);
            thread::sleep(pause.clamp(MIN_PAUSE, MAX_PAUSE));
        }
    };
    thread::Builder::new()
        .name("allocator".into())
        .spawn(watch)
        .map(drop)
}

/// Returns the process's resident memory, or `None` if `/proc` is unavailable or no file descriptor
/// is free.
fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allocator_turns_huge_pages_off() {
        // An optimised test program contains the allocator only if it calls it.
        mimalloc::collect(false);
        let status = fs::read_to_string("/proc/self/status").unwrap();
        assert!(status.contains("THP_enabled:\t0"), "{status}");
    }
}
