//! Child processes. Each leads its own process group, and writes all output to a file.
//!
//! `weir dev` and BuildStream start children of their own, so killing only the leader would leave
//! those behind. Output goes to a file because nothing reads it while the test waits, and a full
//! pipe would block the child.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use rustix::{
    io::Errno,
    process::{
        Pid, Resource, Rlimit, Signal, getrlimit, kill_process, kill_process_group, prlimit,
    },
};

use crate::{
    Trial,
    harness::{trial::tail, wait::until},
};

/// Timeout for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// Grace period in which a program that timed out may stop its children, before its whole group is
/// killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The text that every panic prints.
pub(crate) const PANIC: &str = "panicked at";

/// Number of log lines that an error about a process includes.
const TAIL_LINES: usize = 40;

/// A child process with its group and its log. Dropping it kills the group.
pub struct Process {
    name: String,
    child: Child,
    pid: Pid,
    log: PathBuf,
    trial: Trial,
    ended: Option<ExitStatus>,
    /// Length of the log that was searched for [`PANIC`].
    searched: u64,
    has_panicked: bool,
}

impl Process {
    /// Starts `command` with output appended to `log`.
    pub fn spawn(trial: &Trial, name: &str, mut command: Command, log: &Path) -> Result<Process> {
        let out = File::options().create(true).append(true).open(log)?;
        let searched = out.metadata()?.len();
        let child = command
            .stdin(Stdio::null())
            .stdout(out.try_clone()?)
            .stderr(out)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {command:?}"))?;
        let pid = Pid::from_child(&child);
        trial.adopt(pid);
        Ok(Process {
            name: name.to_owned(),
            child,
            pid,
            log: log.to_owned(),
            trial: trial.clone(),
            ended: None,
            searched,
            has_panicked: false,
        })
    }

    /// Returns the process ID, which is also the group ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns everything that the process and its children have printed.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the end of the log, for an error message.
    pub fn tail(&self) -> String {
        format!(
            "end of {}:\n{}",
            self.log.display(),
            tail(&self.log, TAIL_LINES)
        )
    }

    /// Sends a signal to the process alone, not to its group.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if self.status()?.is_none() {
            kill_process(self.pid, signal)?;
        }
        Ok(())
    }

    /// Sends a signal once the process has installed a handler for it. Before that, the signal
    /// would kill the process, or be ignored if its parent ignores it.
    pub(crate) fn signal_handled(&mut self, signal: Signal, limit: Duration) -> Result<()> {
        let what = format!("{} to handle {signal:?}", self.name);
        until(what, limit, || {
            if self.status()?.is_some() {
                return Ok(Some(()));
            }
            let status = fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
            let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
            let mask = u64::from_str_radix(mask.context("no signal mask")?.trim(), 16)?;
            Ok((mask >> (signal.as_raw() - 1) & 1 == 1).then_some(()))
        })?;
        self.signal(signal)
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn status(&mut self) -> Result<Option<ExitStatus>> {
        if self.ended.is_none() {
            self.ended = self.child.try_wait()?;
        }
        Ok(self.ended)
    }

    /// Waits for the process to exit, and returns its status.
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        let what = format!("{} (process {}) to end", self.name, self.child.id());
        until(what, limit, || self.status()).map_err(|error| anyhow!("{error}\n{}", self.tail()))
    }

    /// Fails if the process has exited or one of its threads has panicked, so that a wait can end
    /// early. After an exit, the error includes the end of the log.
    pub fn ensure_still_running(&mut self) -> Result<()> {
        if let Some(status) = self.status()? {
            bail!("{} ended early: {status}\n{}", self.name, self.tail());
        }
        if self.has_panicked()? {
            bail!("{} has panicked: see {}", self.name, self.log.display());
        }
        Ok(())
    }

    /// Returns `true` if the process has logged a panic.
    pub fn has_panicked(&mut self) -> Result<bool> {
        if !self.has_panicked {
            let mut log = File::open(&self.log)?;
            log.seek(SeekFrom::Start(self.searched))?;
            let mut text = Vec::new();
            let read = log.read_to_end(&mut text)?;
            self.has_panicked = String::from_utf8_lossy(&text).contains(PANIC);
            // The log may end in the middle of the panic text, so search its last bytes again.
            let kept = PANIC.len().min(read);
            self.searched += (read - kept) as u64;
        }
        Ok(self.has_panicked)
    }

    /// Kills the whole process group with SIGKILL, and reaps its leader.
    pub fn kill(&mut self) {
        // This fails only if the whole group has already exited.
        let _ = kill_process_group(self.pid, Signal::KILL);
        if self.wait(KILL_TIMEOUT).is_ok() {
            self.trial.release(self.pid);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs `command`, and returns its output.
///
/// Fails if the exit code is not 0, or if the command does not finish within `limit`. The error
/// includes the end of the output.
pub fn run(
    trial: &Trial,
    name: &str,
    command: Command,
    log: &Path,
    limit: Duration,
) -> Result<String> {
    let mut process = Process::spawn(trial, name, command, log)?;
    let status = match process.wait(limit) {
        Ok(status) => status,
        Err(late) => {
            process.signal(Signal::TERM)?;
            // If the process does not exit, dropping it kills it.
            let _ = process.wait(STOP_TIMEOUT);
            return Err(late);
        }
    };
    if !status.success() {
        bail!("{name} failed: {status}\n{}", process.tail());
    }
    Ok(process.output())
}

/// Waits for a process to exit, and kills it after `limit`.
pub fn wait_or_kill(mut child: Child, limit: Duration) -> Result<ExitStatus> {
    let ended = until("a process to end", limit, || Ok(child.try_wait()?));
    if ended.is_err() {
        child.kill()?;
    }
    Ok(child.wait()?)
}

/// Returns `true` if a process with this ID is running. A zombie does not count, unless it still
/// has other threads: its ports stay bound until the last thread exits.
pub fn is_running(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    if threads > 1 {
        return true;
    }
    let Ok(stat) = fs::read_to_string(format!("/proc/{pid}/stat")) else {
        return false;
    };
    // The state follows the program name, which is in parentheses and may contain any character.
    let state = stat
        .rsplit_once(')')
        .and_then(|(_, rest)| rest.trim_start().chars().next());
    !matches!(state, None | Some('Z' | 'X'))
}

/// Returns the total CPU time that these processes have used.
pub fn processor_seconds(pids: &[u32]) -> Result<f64> {
    /// Clock ticks per second in `/proc`, on all machines that Weir runs on.
    const TICKS: f64 = 100.0;
    let mut ticks = 0;
    for pid in pids {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The fields follow the program name. Fields 14 and 15 are user and system time; see
        // proc(5).
        let (_, fields) = stat.rsplit_once(") ").context("no stat")?;
        for field in fields.split(' ').skip(11).take(2) {
            ticks += field.parse::<u64>()?;
        }
    }
    Ok(ticks as f64 / TICKS)
}

/// Returns the running processes, other than this one, whose command line contains `path`.
///
/// Call this before killing a process by its ID, because IDs are reused.
pub fn running_with(path: &Path) -> Vec<u32> {
    let needle = path.as_os_str().as_encoded_bytes();
    let mut found: Vec<u32> = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| {
            fs::read(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|line| line.windows(needle.len()).any(|part| part == needle))
        })
        .filter(|pid| is_running(*pid) && *pid != std::process::id())
        .collect();
    found.sort_unstable();
    found
}

/// Sends SIGKILL to all these processes, and then waits until they have exited.
///
/// Fails without killing anything unless each is a running process whose command line contains
/// `path`.
pub(crate) fn kill9(pids: &[u32], path: &Path) -> Result<()> {
    let ours = running_with(path);
    let mut targets = Vec::new();
    for pid in pids {
        if !ours.contains(pid) {
            bail!("no process {pid} of {} runs", path.display());
        }
        let raw = i32::try_from(*pid).ok().and_then(Pid::from_raw);
        targets.push(raw.context("invalid process ID")?);
    }
    for target in targets {
        match kill_process(target, Signal::KILL) {
            // The process may have exited since the check above.
            Ok(()) | Err(Errno::SRCH) => {}
            Err(error) => return Err(error.into()),
        }
    }
    for pid in pids {
        until(format!("process {pid} to be gone"), KILL_TIMEOUT, || {
            Ok((!is_running(*pid)).then_some(()))
        })?;
    }
    Ok(())
}

/// Kills every process whose command line contains `path`, until none is left or a timeout expires.
/// This is for the end of a test, when processes may be exiting by themselves.
pub(crate) fn sweep(path: &Path) {
    // The caller can do nothing about a process that does not die in time.
    let _ = until("processes to be gone", KILL_TIMEOUT, || {
        let left = running_with(path);
        for pid in &left {
            // The kill fails if the process has already exited.
            if let Some(pid) = i32::try_from(*pid).ok().and_then(Pid::from_raw) {
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        Ok(left.is_empty().then_some(()))
    });
}

/// Sets the soft limit of a process so that `spare` descriptors are free, and returns the previous
/// limit. The limit applies to descriptor numbers, not to the count of open descriptors.
pub fn leave_spare_descriptors(pid: Pid, spare: usize) -> Result<Rlimit> {
    let entries = fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()))?.flatten();
    let open: BTreeSet<u64> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    let limit = Rlimit {
        current: (0..).filter(|number| !open.contains(number)).nth(spare),
        maximum: getrlimit(Resource::Nofile).maximum,
    };
    Ok(prlimit(Some(pid), Resource::Nofile, limit)?)
}
