//! Switch between true and broken code, for the copy of the sources alone.

use std::sync::{
    LazyLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// `true` if this mutant is switched on in this process. Says so the first time, as a
/// test that does not come to its mutant proves nothing.
#[expect(clippy::print_stderr, reason = "told to whoever switched it on")]
pub(crate) fn mutant(name: &str) -> bool {
    static CHOSEN: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("WEIR_MUTANT").ok());
    static REACHED: AtomicBool = AtomicBool::new(false);
    let is_on = CHOSEN.as_deref() == Some(name);
    if is_on && !REACHED.swap(true, Relaxed) {
        eprintln!("mutant reached: {name}");
    }
    is_on
}
