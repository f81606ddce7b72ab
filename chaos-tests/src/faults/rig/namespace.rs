//! Threads that run in their own Linux network or mount namespaces.

use std::{
    ffi::OsStr,
    fs::File,
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, LazyLock, mpsc},
    thread,
};

use anyhow::{Context, Result, anyhow, bail};
use nix::sched::{CloneFlags, unshare};
use rustix::{
    mount::{MountFlags, MountPropagationFlags, mount, mount_change},
    thread::{LinkNameSpaceType, gettid, move_into_link_name_space},
};

use crate::{
    Trial,
    harness::{process::Process, tools::Missing},
};

type Job = Box<dyn FnOnce() + Send>;

/// A thread in its own namespaces. Processes that it starts inherit them, and are killed when the
/// thread ends, because the kernel treats the thread as their parent.
///
/// The namespaces are anonymous. The kernel frees them with their last process or open file.
pub struct Namespace {
    jobs: mpsc::Sender<Job>,
    /// The thread's directory in `/proc`.
    task: PathBuf,
}

impl Namespace {
    /// Starts a thread that shares all namespaces with the rest of the process.
    pub fn plain() -> Result<Arc<Namespace>> {
        open(|| Ok(()))
    }

    /// Starts a thread with a private mount namespace and an empty `/dev/shm`.
    pub fn with_mounts() -> Result<Arc<Namespace>> {
        open(|| {
            // This also unshares the thread's working directory, which the kernel requires.
            unshare(CloneFlags::CLONE_NEWNS)?;
            let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
            mount_change("/", private)?;
            let flags = MountFlags::NOSUID | MountFlags::NODEV;
            mount("tmpfs", "/dev/shm", "tmpfs", flags, None)?;
            Ok(())
        })
    }

    /// Starts a thread that shares these mounts, in a new network that has only a loopback
    /// interface.
    pub(crate) fn with_network(self: &Arc<Namespace>) -> Result<Arc<Namespace>> {
        // Threads inherit the namespaces of the thread that starts them.
        let namespace = self.run(|| open(|| Ok(unshare(CloneFlags::CLONE_NEWNET)?)))??;
        namespace.command("ip", &["link", "set", "lo", "up"])?;
        Ok(namespace)
    }

    /// Runs `job` on the namespace's thread, and returns its result.
    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let (sender, receiver) = mpsc::channel();
        let job = Box::new(move || {
            // The receiver is gone only if this process is exiting.
            let _ = sender.send(job());
        });
        let gone = || anyhow!("a namespace was closed");
        self.jobs.send(job).map_err(|_| gone())?;
        receiver.recv().map_err(|_| gone())
    }

    /// Runs a command in the namespace, and returns its standard output.
    pub fn command(&self, program: &str, words: &[&str]) -> Result<String> {
        let mut command = Command::new(program);
        command.args(words);
        self.run(move || finish(command))?
    }

    /// Starts a process in the namespace. If util-linux's `setpriv` is installed, the process dies
    /// with the namespace, even if this process is killed.
    pub fn spawn(
        &self,
        trial: &Trial,
        name: &str,
        command: &Command,
        log: &Path,
    ) -> Result<Process> {
        let mut bound = killed_with_parent(command.get_program());
        bound.args(command.get_args());
        for (key, value) in command.get_envs() {
            match value {
                Some(value) => bound.env(key, value),
                None => bound.env_remove(key),
            };
        }
        let trial = trial.clone();
        let name = name.to_owned();
        let log = log.to_owned();
        self.run(move || Process::spawn(&trial, &name, bound, &log))?
    }

    /// Returns the path through which other threads reach a file in the namespace.
    pub fn outside(&self, path: &Path) -> PathBuf {
        let inside = path.strip_prefix("/").unwrap_or(path);
        self.task.join("root").join(inside)
    }

    /// Moves the calling thread into the namespace's network until the guard is dropped. Sockets
    /// and processes that it creates in that time belong to that network.
    pub fn enter(&self) -> Result<NetworkGuard> {
        let before = File::open("/proc/thread-self/ns/net")?;
        let there = File::open(self.task.join("ns/net")).context("a namespace was closed")?;
        move_into_link_name_space(there.as_fd(), Some(LinkNameSpaceType::Network))?;
        Ok(NetworkGuard { before })
    }

    /// Like [`enter`](Self::enter), but also enters the mounts, which select the name server. The
    /// thread's working directory becomes the root.
    pub(crate) fn enter_with_mounts(&self) -> Result<MachineGuard> {
        let guard = MachineGuard {
            mounts_before: File::open("/proc/thread-self/ns/mnt")?,
            _network: self.enter()?,
        };
        enter_mounts(&File::open(self.task.join("ns/mnt"))?)?;
        Ok(guard)
    }
}

/// Restores the thread's network and mounts on drop.
pub struct MachineGuard {
    mounts_before: File,
    _network: NetworkGuard,
}

impl Drop for MachineGuard {
    fn drop(&mut self) {
        // The namespace is held open, so this cannot fail.
        let _ = enter_mounts(&self.mounts_before);
    }
}

fn enter_mounts(namespace: &File) -> Result<()> {
    // The kernel rejects a thread that shares its working directory with others.
    unshare(CloneFlags::CLONE_FS)?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
    Ok(())
}

/// Restores the thread's network on drop. See [`Namespace::enter`].
pub struct NetworkGuard {
    before: File,
}

impl Drop for NetworkGuard {
    fn drop(&mut self) {
        // The namespace is held open, so this cannot fail.
        let _ = move_into_link_name_space(self.before.as_fd(), Some(LinkNameSpaceType::Network));
    }
}

/// Moves the calling thread into a new network with only loopback, until the guard is dropped.
/// Threads and processes that it starts stay there.
pub fn loopback_only() -> Result<NetworkGuard> {
    let namespace = Namespace::plain()?.with_network();
    let namespace = namespace.map_err(|error| Missing(format!("no network namespace: {error}")))?;
    namespace.enter()
}

/// Returns a command that the kernel kills when the thread that started it ends. Falls back to a
/// plain command, because clusters on loopback must run without util-linux.
fn killed_with_parent(program: &OsStr) -> Command {
    static WORKS: LazyLock<bool> = LazyLock::new(|| finish(setpriv("true".as_ref())).is_ok());
    fn setpriv(program: &OsStr) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(program);
        command
    }
    if *WORKS {
        setpriv(program)
    } else {
        Command::new(program)
    }
}

fn open(prepare: impl FnOnce() -> Result<()> + Send + 'static) -> Result<Arc<Namespace>> {
    let (jobs, queue) = mpsc::channel::<Job>();
    let (sender, receiver) = mpsc::channel();
    thread::Builder::new()
        .name("namespace".into())
        .spawn(move || {
            let prepared = prepare();
            let is_ready = prepared.is_ok();
            let _ = sender.send(prepared.map(|()| gettid().as_raw_nonzero().get()));
            // The loop ends when the `Namespace` is dropped.
            while is_ready && let Ok(job) = queue.recv() {
                job();
            }
        })?;
    let task = receiver.recv()??;
    let task = format!("/proc/{}/task/{task}", std::process::id()).into();
    Ok(Arc::new(Namespace { jobs, task }))
}

/// Runs a command, and returns its standard output. If it fails, the error includes all its output.
pub(super) fn finish(mut command: Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot start {:?}", command.get_program()))?;
    let stdout_text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        let stderr_text = String::from_utf8_lossy(&output.stderr);
        bail!(
            "{:?} {:?}: {}: {}{}",
            command.get_program(),
            command.get_args().collect::<Vec<_>>(),
            output.status,
            stderr_text.trim_end(),
            stdout_text.trim_end()
        );
    }
    Ok(stdout_text)
}
