//! The limit on concurrent trials in one test process.
//!
//! A cluster under test mostly waits for timers, so a core can serve more than one. Too many would
//! starve their nodes into elections. libtest's `--test-threads` is a limit too, but it cannot run
//! one test alone.
//!
//! Slots are granted in the order of the requests, so a request for all of them does not starve.

use std::{env, num::NonZeroU32, sync::LazyLock, thread};

use futures::executor::block_on;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Environment variable that overrides the number of slots.
const VARIABLE: &str = "WEIR_TEST_CLUSTERS";

/// Beyond this number the clusters wait for the same disk, however many cores there are.
const MAX_DEFAULT: usize = 8;

static COUNT: LazyLock<u32> = LazyLock::new(count);
static FREE: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*COUNT as usize));

/// Waits for a slot, which is held until the result is dropped.
pub(crate) fn one() -> SemaphorePermit<'static> {
    acquire(1)
}

/// Waits until no trial runs, and blocks new trials until the result is dropped.
pub(crate) fn all() -> SemaphorePermit<'static> {
    acquire(*COUNT)
}

fn acquire(slots: u32) -> SemaphorePermit<'static> {
    block_on(FREE.acquire_many(slots)).expect("the semaphore is never closed")
}

fn count() -> u32 {
    match env::var(VARIABLE) {
        Ok(text) => match text.parse::<NonZeroU32>() {
            Ok(count) => count.get(),
            Err(_) => panic!("{VARIABLE} must be a positive number, not {text:?}"),
        },
        Err(_) => {
            let cores = thread::available_parallelism().map_or(1, usize::from);
            (cores * 3 / 2).clamp(2, MAX_DEFAULT) as u32
        }
    }
}
