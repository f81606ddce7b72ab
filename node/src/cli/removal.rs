//! `--dry-run` and `--yes`, which all commands that delete accept. Only their defaults differ.

use clap::Args;

/// For a command that deletes unless it is told otherwise.
#[derive(Args, Clone, Copy)]
pub(super) struct Immediate {
    /// Show what would be removed, and change nothing
    #[arg(long, short = 'n')]
    pub(super) dry_run: bool,
    /// The default
    #[arg(long = "yes", hide = true, conflicts_with = "dry_run")]
    _yes: bool,
}

/// For a command that has a `--yes` of its own, and changes nothing without it.
#[derive(Args, Clone, Copy)]
pub(super) struct Preview {
    /// The default
    #[arg(long = "dry-run", short = 'n', hide = true, conflicts_with = "yes")]
    _dry_run: bool,
}
