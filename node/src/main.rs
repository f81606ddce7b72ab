//! The `weir` binary.

use std::process::ExitCode;

// Cargo cannot make a dependency conditional on debug assertions, and would report it as unused.
#[cfg(not(debug_assertions))]
use cap as _;
use mimalloc::MiMalloc;

#[cfg(not(debug_assertions))]
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Builds for tests count the allocated bytes, which show a leak far sooner than resident memory.
#[cfg(debug_assertions)]
#[global_allocator]
static ALLOCATOR: cap::Cap<MiMalloc> = cap::Cap::new(MiMalloc, usize::MAX);

fn main() -> ExitCode {
    #[cfg(debug_assertions)]
    weir_daemon::allocator::HEAP_COUNTER.get_or_init(|| || ALLOCATOR.allocated());
    weir_node::cli::main()
}
