//! `--dry-run` and `--yes`, for the commands that delete and never ask. Only their defaults differ.

use clap::Args;

/// Options of a command that deletes unless `--dry-run` is given.
#[derive(Args, Clone, Copy)]
pub(crate) struct Immediate {
    /// Show what would be removed, and change nothing
    #[arg(long, short = 'n')]
    pub(crate) dry_run: bool,
    /// The default
    #[arg(long = "yes", hide = true, conflicts_with = "dry_run")]
    _yes: bool,
}

/// Options of a command that has its own `--yes`, and changes nothing without it.
#[derive(Args, Clone, Copy)]
pub(crate) struct Preview {
    /// The default
    #[arg(long = "dry-run", short = 'n', hide = true, conflicts_with = "yes")]
    _dry_run: bool,
}
