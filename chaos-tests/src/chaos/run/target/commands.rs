//! The operator's shell commands.
//!
//! Each runs in its own process group, so that Ctrl-C in the terminal does not kill a heal command.
//! Output goes to a file: a pipe would stay open as long as a server that a command has started.

use std::{
    fs::File,
    io::{Read, Seek, SeekFrom, Write},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process_group};

use super::{interrupt::Interrupt, journal::printable};

const POLL: Duration = Duration::from_millis(20);

/// Time that a command may still take after Ctrl-C. Killing `ssh` does not stop the remote command,
/// which could then take effect after the heal command.
const INTERRUPT_GRACE: Duration = Duration::from_secs(10);

/// A heal command is retried, because it often crosses a network that was just disrupted.
const HEAL_ATTEMPTS: u32 = 3;
const HEAL_PAUSE: Duration = Duration::from_secs(1);

/// Maximum bytes of output that an error quotes.
const QUOTED_BYTES: u64 = 400;

/// A shell script that runs its argument if its input ends before it has read a line.
const WATCHDOG: &str = r#"read -r _ || exec sh -c "$1""#;

pub struct Shell {
    log: File,
    log_path: PathBuf,
    timeout: Duration,
    interrupt: Interrupt,
}

/// A guard that ensures that a fault is healed. If this process dies first, even by SIGKILL, a
/// watchdog process sees its input end and runs the heal command.
pub struct Healer<'a> {
    shell: &'a Shell,
    command: &'a str,
    watchdog: Child,
}

impl Shell {
    pub fn new(dir: &Path, timeout: Duration, interrupt: Interrupt) -> Result<Shell> {
        let log_path = dir.join("commands.log");
        let log = File::options().create(true).append(true).open(&log_path);
        Ok(Shell {
            log: log.with_context(|| format!("cannot write {}", log_path.display()))?,
            log_path,
            timeout,
            interrupt,
        })
    }

    /// Runs a command until it ends or times out, or until shortly after an interruption.
    pub fn run(&self, command: &str) -> Result<()> {
        self.run_within(command, self.timeout, true)
    }

    /// Works like [`run`](Self::run), with a timeout that may be shorter.
    pub fn run_at_most(&self, command: &str, timeout: Duration) -> Result<()> {
        self.run_within(command, timeout.min(self.timeout), true)
    }

    /// Starts the watchdog for a heal command. Call this before injecting the fault.
    pub fn healer<'a>(&'a self, command: &'a str) -> Result<Healer<'a>> {
        let mut watchdog = self.sh(&[WATCHDOG, "sh", command])?;
        Ok(Healer {
            shell: self,
            command,
            watchdog: watchdog
                .stdin(Stdio::piped())
                .spawn()
                .context("cannot start sh")?,
        })
    }

    fn sh(&self, arguments: &[&str]) -> Result<Command> {
        let mut sh = Command::new("sh");
        sh.arg("-c").args(arguments).process_group(0);
        sh.stdin(Stdio::null());
        sh.stdout(self.log.try_clone()?);
        sh.stderr(self.log.try_clone()?);
        Ok(sh)
    }

    fn run_within(&self, command: &str, timeout: Duration, is_interruptible: bool) -> Result<()> {
        let _ = writeln!(&self.log, "$ {command}");
        let offset = self.log.metadata().map_or(0, |log| log.len());
        let mut child = self.sh(&[command])?.spawn().context("cannot start sh")?;
        let start = Instant::now();
        let mut deadline = start + timeout;
        let failure = loop {
            match child.try_wait()? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => break format!("failed ({status})"),
                None if Instant::now() >= deadline => {
                    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
                    child.wait()?;
                    break format!("was killed after {} s", start.elapsed().as_secs());
                }
                None => thread::sleep(POLL),
            }
            if is_interruptible && self.interrupt.is_set() {
                deadline = deadline.min(Instant::now() + INTERRUPT_GRACE);
            }
        };
        let command = printable(command);
        match self.output_since(offset).filter(|text| !text.is_empty()) {
            Some(output) => bail!("`{command}` {failure}: {output}"),
            None => bail!("`{command}` {failure}"),
        }
    }

    fn output_since(&self, offset: u64) -> Option<String> {
        let mut log = File::open(&self.log_path).ok()?;
        let end = log.metadata().ok()?.len();
        let start = offset.max(end.saturating_sub(QUOTED_BYTES));
        log.seek(SeekFrom::Start(start)).ok()?;
        let mut bytes = Vec::new();
        log.take(QUOTED_BYTES).read_to_end(&mut bytes).ok()?;
        Some(printable(String::from_utf8_lossy(&bytes)))
    }
}

impl Healer<'_> {
    /// Runs the heal command, whether or not the run is interrupted.
    pub fn heal(mut self) -> Result<()> {
        let shell = self.shell;
        let attempt = || shell.run_within(self.command, shell.timeout, false);
        let mut healed = attempt();
        for _ in 1..HEAL_ATTEMPTS {
            if healed.is_err() {
                thread::sleep(HEAL_PAUSE);
                healed = attempt();
            }
        }
        if let Some(mut input) = self.watchdog.stdin.take() {
            let _ = input.write_all(b"\n");
        }
        let _ = self.watchdog.wait();
        healed
    }
}
