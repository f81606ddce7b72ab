//! Starts and stops nodes, and injects process, power and volume faults.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::Signal;
use serde_json::json;

use super::{Cut, Fleet, clock};
use crate::{
    faults::rig::faultdisk::Keep,
    harness::{process::Process, stepped_time::AcmeCa},
};

/// Timeout for a node to exit after a signal to stop.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(45);

/// Timeout for a rejected node to exit after it was started. It queries the other nodes first.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(90);

impl Fleet {
    /// Starts a node on its data directory. Does not wait until it serves, because some tests
    /// expect that it cannot.
    pub fn start_node(&mut self, number: usize) -> Result<()> {
        self.start_with(number, &[])
    }

    /// Like [`start_node`](Self::start_node), with additional arguments of `weir serve`.
    pub fn start_with(&mut self, number: usize, arguments: &[&str]) -> Result<()> {
        let clocks = self.options.clocks;
        let mut serve = self.serve_command(number);
        serve.args(arguments);
        let node = &mut self.nodes[number];
        ensure!(node.process.is_none(), "{} is already started", node.name);
        if clocks {
            clock::preload(&mut serve, node)?;
        }
        let process = node
            .namespace
            .spawn(&self.trial, &node.name, &serve, &node.log())?;
        self.events
            .enter("start", json!({"node": node.name, "pid": process.pid()}));
        let pid = process.pid();
        node.process = Some(process);
        node.is_paused = false;
        let pids = &self.pids;
        pids.lock().push(pid);
        Ok(())
    }

    fn serve_command(&self, number: usize) -> Command {
        let mut serve = match &self.nodes[number].log_pipe {
            Some(pipe) => pipe.command(self.program(number)),
            None => Command::new(self.program(number)),
        };
        serve.args(self.with_config("serve", number));
        if let Some(time) = &self.options.time {
            time.apply_to(&mut serve);
        }
        serve.env_remove("WEIR_CONFIG").env_remove("WEIR_NODE");
        serve
    }

    /// Returns the `weir` executable of a node, which commands on its machine use too.
    pub(super) fn program(&self, number: usize) -> &Path {
        self.nodes[number].weir.as_ref().unwrap_or(&self.weir)
    }

    /// Sets the `weir` executable of a stopped node. `None` selects the fleet's.
    pub fn set_program(&mut self, number: usize, weir: Option<&Path>) {
        self.nodes[number].weir = weir.map(Path::to_owned);
    }

    /// Makes a stopped node obtain its certificate from this CA.
    pub(crate) fn use_acme(&mut self, number: usize, ca: &AcmeCa) {
        self.nodes[number].acme_settings = ca.settings().into();
    }

    /// Starts several nodes, which may depend on each other, and waits until they serve.
    pub fn start_all(&mut self, numbers: &[usize]) -> Result<()> {
        for number in numbers {
            self.start_node(*number)?;
        }
        numbers
            .iter()
            .try_for_each(|number| self.wait_serving(*number))
    }

    /// Starts a node that must not run. Fails unless it exits with code 1, and returns what it
    /// logged.
    pub fn start_rejected(&mut self, number: usize) -> Result<String> {
        let log = self.node(number).log();
        let before = fs::metadata(&log).map_or(0, |log| log.len());
        self.start_node(number)?;
        let node = &mut self.nodes[number];
        let mut process = take_process(&mut node.process, &node.name)?;
        let status = process.wait(REJECTION_TIMEOUT)?;
        ensure!(status.code() == Some(1), "{status}\n{}", process.tail());
        let logged = fs::read(&log)?;
        let logged = logged.get(before as usize..).unwrap_or_default();
        Ok(String::from_utf8_lossy(logged).into_owned())
    }

    /// Starts a node unless it is already running.
    pub fn revive(&mut self, number: usize) -> Result<()> {
        if !self.has_ended(number)? {
            return Ok(());
        }
        self.kill(number);
        self.start_node(number)
    }

    /// Kills a node with SIGKILL. Does nothing if it has no process.
    pub fn kill(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        if let Some(mut process) = node.process.take() {
            self.events.enter("kill", json!({"node": node.name}));
            process.kill();
        }
        node.is_paused = false;
    }

    /// Kills several nodes simultaneously with SIGKILL.
    pub fn kill_all(&mut self, numbers: &[usize]) -> Result<()> {
        for number in numbers {
            if let Some(process) = &mut self.nodes[*number].process {
                process.signal(Signal::KILL)?;
            }
        }
        for number in numbers {
            self.kill(*number);
        }
        Ok(())
    }

    /// Sends SIGINT, which skips the shutdown delay, and waits until the node has exited cleanly.
    pub fn stop(&mut self, number: usize) -> Result<()> {
        self.stop_all(&[number])
    }

    /// Like [`stop`](Self::stop), for several nodes at once.
    pub fn stop_all(&mut self, numbers: &[usize]) -> Result<()> {
        self.stop_by(Signal::INT, numbers)
    }

    /// Like [`stop`](Self::stop), with the SIGTERM of a service manager.
    pub(crate) fn shut_down(&mut self, number: usize) -> Result<()> {
        self.stop_by(Signal::TERM, &[number])
    }

    fn stop_by(&mut self, signal: Signal, numbers: &[usize]) -> Result<()> {
        let mut ending = Vec::new();
        for number in numbers {
            let node = &mut self.nodes[*number];
            self.events.enter("stop", json!({"node": node.name}));
            let mut process = take_process(&mut node.process, &node.name)?;
            process.signal_handled(signal, STOP_TIMEOUT)?;
            ending.push((node.name.clone(), process));
        }
        for (name, mut process) in ending {
            let status = process.wait(STOP_TIMEOUT)?;
            let tail = process.tail();
            ensure!(status.success(), "{name} ended with {status}\n{tail}");
        }
        Ok(())
    }

    /// Sends SIGHUP, which makes the node reload its certificates.
    pub fn reload(&mut self, number: usize) -> Result<()> {
        self.signal(number, Signal::HUP)
    }

    /// Suspends a node with SIGSTOP. Its connections stay open.
    pub fn pause(&mut self, number: usize) -> Result<()> {
        self.signal(number, Signal::STOP)?;
        self.nodes[number].is_paused = true;
        Ok(())
    }

    /// Resumes a node with SIGCONT. Does nothing if it has no process.
    pub fn resume(&mut self, number: usize) -> Result<()> {
        if self.nodes[number].process.is_none() {
            return Ok(());
        }
        self.signal(number, Signal::CONT)?;
        self.nodes[number].is_paused = false;
        Ok(())
    }

    fn signal(&mut self, number: usize, signal: Signal) -> Result<()> {
        let node = &mut self.nodes[number];
        let what = match signal {
            Signal::STOP => "pause",
            Signal::CONT => "resume",
            _ => "signal",
        };
        self.events.enter(what, json!({"node": node.name}));
        let process = node.process.as_mut();
        process
            .with_context(|| format!("{} is not running", node.name))?
            .signal(signal)
    }

    /// Cuts the power of these nodes simultaneously. Unsynced writes are lost, except for those
    /// that `keep` and its seed select, on disks that support this. Then remounts the volumes and
    /// checks their file systems and blobs. The nodes are not restarted.
    pub fn power_cut(&mut self, numbers: &[usize], keep: Option<(Keep, u64)>) -> Result<()> {
        let nodes: Vec<_> = numbers.iter().map(|one| &self.nodes[*one]).collect();
        let names: Vec<_> = nodes.iter().map(|node| &node.name).collect();
        let volumes = nodes.iter().map(|node| node.volume());
        let volumes = volumes.collect::<Result<Vec<_>>>()?;
        self.events.enter("power cut", json!({"nodes": names}));
        let mut reports = Vec::new();
        let ordered = Instant::now();
        for (node, volume) in numbers.iter().zip(volumes) {
            match keep {
                None => volume.cut()?,
                // Each disk gets a different seed.
                Some((keep, seed)) => {
                    let seed = seed.wrapping_add(*node as u64);
                    reports.push(volume.cut_keeping(keep, seed)?);
                }
            }
        }
        for number in numbers {
            self.kill(*number);
            self.cuts.push(Cut {
                node: *number,
                ordered,
                done: Instant::now(),
            });
        }
        if !reports.is_empty() {
            let detail = json!({"keep": keep, "disks": reports});
            self.events.enter("torn", detail);
        }
        for number in numbers {
            let volume = self.nodes[*number].volume_mut()?;
            volume.unmount()?;
            // Mounting replays the journal, without which the check would be meaningless.
            volume.mount()?;
            volume.unmount()?;
            volume.check()?;
            volume.mount()?;
        }
        self.fsck(numbers)
    }

    /// Removes all data of a stopped node.
    pub fn erase(&mut self, number: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        ensure!(node.process.is_none(), "{} is still running", node.name);
        self.events.enter("erase", json!({"node": node.name}));
        node.is_rotten = false;
        let data = node.data();
        match &mut node.volume {
            Some(volume) => {
                volume.unmount()?;
                volume.format()?;
                volume.mount()
            }
            None if data.exists() => Ok(fs::remove_dir_all(data)?),
            None => Ok(()),
        }
    }

    /// Kills a node and repairs its volume, so that it is mounted, is consistent and has free
    /// space. Use it after any disk fault.
    pub(crate) fn recover_volume(&mut self, number: usize) -> Result<()> {
        self.kill(number);
        let volume = self.nodes[number].volume_mut()?;
        volume.unmount()?;
        volume.repair_file_system()?;
        volume.mount()?;
        volume.remove_ballast()
    }

    /// Stops a node gracefully and copies its volume to a file.
    pub(crate) fn copy_volume(&mut self, number: usize, file: &Path) -> Result<()> {
        self.with_volume_unmounted(number, |volume| volume.copy_to(file))
    }

    /// Kills a node and replaces its volume with a copy.
    pub(crate) fn restore_volume(&mut self, number: usize, file: &Path) -> Result<()> {
        self.kill(number);
        let name = &self.nodes[number].name;
        self.events.enter("volume restored", json!({"node": name}));
        self.with_volume_unmounted(number, |volume| volume.restore_from(file))
    }

    fn with_volume_unmounted(
        &mut self,
        number: usize,
        job: impl FnOnce(&crate::faults::rig::Volume) -> Result<()>,
    ) -> Result<()> {
        if self.nodes[number].process.is_some() {
            self.stop(number)?;
        }
        let volume = self.nodes[number].volume_mut()?;
        volume.unmount()?;
        job(volume)?;
        volume.mount()
    }

    /// Makes the volume of a running node disappear.
    pub fn vanish(&mut self, number: usize) -> Result<()> {
        let name = self.nodes[number].name.clone();
        self.events.enter("volume gone", json!({"node": name}));
        self.nodes[number].volume_mut()?.vanish()
    }

    /// Makes the volume of a running node read-only.
    pub fn read_only(&mut self, number: usize) -> Result<()> {
        let node = &self.nodes[number];
        self.events.enter("read-only", json!({"node": node.name}));
        node.volume()?.read_only()
    }

    /// Flips bytes of a file on a node's volume. The node may be running.
    pub fn rot(&mut self, number: usize, path: &Path, offset: u64, count: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        let detail = json!({"node": node.name, "file": path, "offset": offset, "bytes": count});
        self.events.enter("rot", detail);
        node.is_rotten = true;
        node.volume()?.flip(path, offset, count)
    }

    /// Fills a node's volume until only `spare` bytes are free. With `None`, uses up its inodes
    /// instead.
    pub fn fill(&mut self, number: usize, spare: Option<u64>) -> Result<()> {
        let node = &self.nodes[number];
        let detail = json!({"node": node.name, "spare_bytes": spare});
        self.events.enter("full", detail);
        match spare {
            Some(spare) => node.volume()?.fill(spare),
            None => node.volume()?.fill_inodes(),
        }
    }

    /// Frees the space or inodes that [`fill`](Self::fill) used.
    pub fn remove_ballast(&mut self, number: usize) -> Result<()> {
        let node = &self.nodes[number];
        self.events.enter("relieved", json!({"node": node.name}));
        node.volume()?.remove_ballast()
    }

    /// Fails unless a node is running. If it has exited, the error includes the end of its log.
    pub fn ensure_running(&mut self, number: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        match &mut node.process {
            Some(process) => process.ensure_still_running(),
            None => bail!("{} was not started", node.name),
        }
    }

    /// Returns `true` if a node's process has exited, or the node has none.
    pub fn has_ended(&mut self, number: usize) -> Result<bool> {
        match &mut self.nodes[number].process {
            Some(process) => Ok(process.status()?.is_some()),
            None => Ok(true),
        }
    }
}

fn take_process(process: &mut Option<Process>, name: &str) -> Result<Process> {
    process
        .take()
        .ok_or_else(|| anyhow!("{name} is not running"))
}
