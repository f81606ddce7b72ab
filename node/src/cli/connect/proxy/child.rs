//! Runs the command of a proxy.

use std::{
    ffi::{OsStr, OsString},
    io::{self, ErrorKind},
    os::unix::process::ExitStatusExt,
};

use rustix::{
    process::{Pid, Signal, getpgrp, kill_process},
    thread::disable_transparent_huge_pages,
};
use tokio::{
    process::{Child, Command},
    signal::unix::{self, SignalKind, signal},
};
use weir_web::client_config::client::PROXY_VARIABLE;

use crate::cli::shared::terminal::note;

/// The signals that ask a process to stop.
pub(super) struct Signals([unix::Signal; 3]);

impl Signals {
    pub(super) fn catch() -> io::Result<Self> {
        let [interrupt, terminate, hangup] = [
            SignalKind::interrupt(),
            SignalKind::terminate(),
            SignalKind::hangup(),
        ]
        .map(signal);
        Ok(Self([interrupt?, terminate?, hangup?]))
    }

    pub(super) async fn next(&mut self) -> Signal {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
            _ = hangup.recv() => Signal::HUP,
        }
    }
}

/// Runs a command to its end, and returns the exit code that a shell would report. The proxy keeps
/// serving after a signal, because a build may still push when it is interrupted.
pub(super) async fn run(
    program: &OsStr,
    arguments: &[OsString],
    url: &str,
    mut signals: Signals,
) -> u8 {
    let ended = async {
        let mut child = spawn(program, arguments, url)?;
        loop {
            let signal = tokio::select! {
                status = child.wait() => return status,
                signal = signals.next() => signal,
            };
            // A terminal has sent its Ctrl-C to the command too, which would take a second one as
            // the order to abort.
            if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32))
                && !(signal == Signal::INT && is_in_foreground())
            {
                let _ = kill_process(pid, signal);
            }
        }
    };
    match ended.await {
        Ok(status) => status
            .code()
            .or(status.signal().map(|signal| 128 + signal))
            .unwrap_or(1) as u8,
        Err(error) => {
            note(&format!("weir: cannot run {}: {error}", program.display()));
            if error.kind() == ErrorKind::NotFound {
                127
            } else {
                126
            }
        }
    }
}

fn spawn(program: &OsStr, arguments: &[OsString], url: &str) -> io::Result<Child> {
    // Weir's allocator turns huge pages off, and a child would inherit that.
    let _ = disable_transparent_huge_pages(false);
    let child = Command::new(program)
        .args(arguments)
        .env(PROXY_VARIABLE, url)
        .spawn();
    let _ = disable_transparent_huge_pages(true);
    child
}

fn is_in_foreground() -> bool {
    let terminal = std::fs::File::open("/dev/tty");
    terminal.is_ok_and(|file| rustix::termios::tcgetpgrp(file) == Ok(getpgrp()))
}
