//! The runtime switch between correct and mutated code, used only in the copy of the sources.

use std::sync::{
    LazyLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// Returns `true` if this mutant is enabled in this process. Prints a message the first time,
/// because a test that does not reach its mutant proves nothing.
#[expect(clippy::print_stderr, reason = "the caller looks for this message")]
pub(crate) fn mutant(name: &str) -> bool {
    static CHOSEN: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("WEIR_MUTANT").ok());
    static REACHED: AtomicBool = AtomicBool::new(false);
    let is_on = CHOSEN.as_deref() == Some(name);
    if is_on && !REACHED.swap(true, Relaxed) {
        eprintln!("mutant reached: {name}");
    }
    is_on
}
