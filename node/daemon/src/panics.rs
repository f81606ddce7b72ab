//! Ends the process when any thread panics.
//!
//! A node that loses one task and continues could serve stale data or stop repairing without notice.
//! `panic = "abort"` in the release profile is not enough: tests use other profiles, and an
//! installation from a registry ignores the profiles of the workspace.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, Write},
    panic, process, thread,
};

/// Installs a panic hook that passes the message to `report` and then aborts the process.
pub fn abort_on_panic(report: fn(&str)) {
    panic::set_hook(Box::new(move |panic| {
        let thread = thread::current();
        let mut text = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &format!("\n{backtrace}");
        }
        report(&text);
        process::abort();
    }));
}

/// Writes a panic message directly to standard error, for use until a node has started its log.
pub fn to_stderr(text: &str) {
    // The process aborts next, also if standard error is closed.
    let _ = writeln!(io::stderr(), "{text}");
}

#[cfg(test)]
mod tests {
    use std::{env, os::unix::process::ExitStatusExt, process::Command};

    use rustix::process::{Resource, Rlimit, Signal, setrlimit};

    use crate::{config::Config, telemetry::Telemetry};

    /// Set in the child process, in which the test panics.
    const CHILD_VARIABLE: &str = "WEIR_TEST_PANIC";

    #[tokio::test]
    async fn a_panic_in_a_task_is_logged_and_ends_the_node() {
        if env::var_os(CHILD_VARIABLE).is_some() {
            let no_core_dump = Rlimit {
                current: Some(0),
                maximum: Some(0),
            };
            setrlimit(Resource::Core, no_core_dump).unwrap();
            let _telemetry = Telemetry::start(&Config::default()).unwrap();
            // Tokio catches this panic, so without the hook the child would exit with 0.
            let _ = tokio::spawn(async { panic!("a task failed") }).await;
            return;
        }
        let child = Command::new(env::current_exe().unwrap())
            .arg("a_panic_in_a_task_is_logged_and_ends_the_node")
            .env(CHILD_VARIABLE, "1")
            .env("RUST_BACKTRACE", "0")
            .output()
            .unwrap();
        let log = String::from_utf8_lossy(&child.stderr);
        assert_eq!(child.status.signal(), Some(Signal::ABORT.as_raw()), "{log}");
        assert!(log.contains("a task failed"), "{log}");
    }
}
