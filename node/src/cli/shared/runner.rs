//! Runs a command, and turns its result into the exit code.
//!
//! A command is an `async fn run(self) -> anyhow::Result<()>`. It connects with
//! `NodeArgs::admin`, passes failed calls up with `?`, and prints through its `Output`. The runner
//! provides the runtime, prints the error, and sets the exit code.

use std::process::ExitCode;

use futures::future::LocalBoxFuture;
use tokio::{runtime::Builder, task::coop::unconstrained};

use super::{errors::explain, terminal::note};

/// The future of a command. It is boxed so that the runtime's loop is compiled only once.
pub(crate) type Task<'a> = LocalBoxFuture<'a, anyhow::Result<()>>;

/// An error that only sets the exit code, for a command that has printed its outcome already.
#[derive(Debug, thiserror::Error)]
#[error("exit code {0}")]
pub(crate) struct Exit(pub(crate) u8);

impl Exit {
    pub(crate) const FAILURE: Self = Self(1);
}

/// Runs a command on the calling thread.
pub(crate) fn run(task: Task<'_>) -> anyhow::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(task)
}

/// Runs a command with one worker thread per core, for bulk transfers.
pub(crate) fn run_on_all_cores(task: Task<'_>) -> anyhow::Result<()> {
    let runtime = Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(task)
}

/// Runs blocking work that waits for futures on an executor of its own, as writing Raft files does.
///
/// Called directly, the work would share the command's Tokio budget. Once that is used up, its
/// futures wait for the runtime, which is blocked by the work.
pub(crate) async fn blocking<T>(work: impl FnOnce() -> T) -> T {
    unconstrained(async { work() }).await
}

/// Prints the error of a command, if it has failed, and returns the exit code.
pub(crate) fn finish(result: anyhow::Result<()>) -> ExitCode {
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    if let Some(Exit(code)) = error.downcast_ref() {
        return ExitCode::from(*code);
    }
    note(&format!("weir: {}", explain(&error)));
    ExitCode::FAILURE
}
