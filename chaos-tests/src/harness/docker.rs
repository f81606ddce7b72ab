//! A private Docker engine for one trial, in its own network, with the image `weir`.
//!
//! Its containers, volumes and ports are isolated from the rest of the machine. There is no
//! registry: the image is built from its Dockerfile, but with a prebuilt program.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rustix::process::Signal;

use crate::{
    Trial,
    faults::rig::namespace::{Namespace, NetworkGuard},
    harness::{
        process::{self, Process},
        program,
        tools::{Missing, require},
        wait::until,
    },
};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const BUILD_TIMEOUT: Duration = Duration::from_secs(180);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The image that `three-zones.yaml` names, and the file that it reads.
const HAPROXY_IMAGE: &str = "haproxy:3.2";
const HAPROXY_CONFIG: &str = "/usr/local/etc/haproxy/haproxy.cfg";

/// Writes the program `$1` and its libraries to the archive `$2`, with the cache in which the loader
/// finds their paths. glibc loads `libgcc_s` on demand.
const PACK_WITH_LIBRARIES: &str = r#"tar -chf "$2" "$1" /etc/ld.so.cache \
    $(ls $(ldd "$1" | grep -o '/[^ ]*') /lib/*/libgcc_s.so.1 | uniq)"#;

/// Programs that an engine and its trials need, with their Debian packages.
const PROGRAMS: [(&str, &str); 7] = [
    ("haproxy", "haproxy"),
    ("dockerd", "docker.io"),
    ("docker", "docker.io"),
    ("docker-compose", "docker-compose"),
    ("iptables", "iptables"),
    ("cgroupfs-mount", "cgroupfs-mount"),
    ("strip", "binutils"),
];

/// Checks that an engine can run on this machine.
pub fn available() -> Result<(), Missing> {
    for (program, package) in PROGRAMS {
        require(program, package)?;
    }
    if rustix::process::geteuid().is_root() {
        Ok(())
    } else {
        Err(Missing("a Docker engine needs root".into()))
    }
}

/// A running engine. Dropping it removes its containers.
pub struct Docker {
    trial: Trial,
    network: Arc<Namespace>,
    daemon: Mutex<Option<Process>>,
    socket: PathBuf,
}

impl Docker {
    /// Starts an engine, and builds the image.
    pub fn start(trial: &Trial) -> Result<Docker> {
        available()?;
        let dir = trial.dir().join("docker");
        fs::create_dir(&dir)?;
        // The namespaces isolate the engine's mounts, bridge and iptables rules.
        let network = Namespace::with_mounts()?.with_network()?;
        let has_groups = ["devices", "cgroup.controllers"]
            .iter()
            .any(|name| Path::new("/sys/fs/cgroup").join(name).exists());
        if !has_groups {
            network.command("cgroupfs-mount", &[])?;
        }
        let docker = Docker {
            trial: trial.clone(),
            network,
            daemon: Mutex::new(None),
            socket: dir.join("socket"),
        };
        docker.start_engine()?;
        docker.build_image("weir", &program::weir(trial)?)?;
        docker.import_haproxy(&dir.join("haproxy"))?;
        Ok(docker)
    }

    /// Starts the engine, which starts the containers that have a restart policy.
    pub fn start_engine(&self) -> Result<()> {
        let dir = self.trial.dir().join("docker");
        let mut command = Command::new(require("dockerd", "docker.io")?);
        command.arg("--host").arg(self.host());
        for (option, name) in [
            ("--data-root", "data"),
            ("--exec-root", "exec"),
            ("--pidfile", "pid"),
        ] {
            command.arg(option).arg(dir.join(name));
        }
        let log = dir.join("dockerd.log");
        let started = self.network.spawn(&self.trial, "dockerd", &command, &log)?;
        let mut daemon = self.daemon.lock();
        let daemon = daemon.insert(started);
        until("the Docker engine to respond", START_TIMEOUT, || {
            daemon.ensure_still_running()?;
            Ok(self.run(&["info"], START_TIMEOUT).ok().map(drop))
        })
    }

    /// Stops the engine and its containers, as the shutdown of a machine does.
    pub fn stop_engine(&self) -> Result<()> {
        let mut daemon = self.daemon.lock().take().context("the engine is stopped")?;
        daemon.signal(Signal::TERM)?;
        daemon.wait(STOP_TIMEOUT).map(drop)
    }

    /// Builds the image from its Dockerfile, with a first stage that already contains the program.
    pub fn build_image(&self, tag: &str, program: &Path) -> Result<()> {
        let files = &self.trial.dir().join("docker").join(tag.replace(':', "-"));
        let busybox = require("busybox", "busybox-static")?;
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
        let mut collect = Command::new("sh");
        collect.arg(sources.join("docker/image-files"));
        collect.arg(program).arg(files.join("image"));
        self.finish("image-files", collect, BUILD_TIMEOUT)?;
        fs::create_dir(files.join("bin"))?;
        fs::copy(busybox, files.join("bin/busybox"))?;
        for name in ["sh", "["] {
            symlink("busybox", files.join("bin").join(name))?;
        }
        let archive = files.with_extension("tar");
        let mut pack = Command::new("tar");
        pack.arg("-cf").arg(&archive).arg("-C").arg(files).arg(".");
        self.finish("tar", pack, BUILD_TIMEOUT)?;
        let archive = archive.display().to_string();
        self.run(&["import", &archive, "weir-files"], BUILD_TIMEOUT)?;
        let recipe = sources.join("docker/Dockerfile").display().to_string();
        let words = ["build", "--build-arg", "BUILDER=weir-files", "--tag", tag];
        let sources = sources.display().to_string();
        let words = [&words[..], &["--file", &recipe, &sources]].concat();
        self.run(&words, BUILD_TIMEOUT).map(drop)
    }

    /// Creates a substitute for the balancer's image from this machine's HAProxy.
    fn import_haproxy(&self, files: &Path) -> Result<()> {
        let mut pack = Command::new("sh");
        pack.args(["-ec", PACK_WITH_LIBRARIES, "sh"]);
        let haproxy = require("haproxy", "haproxy")?;
        let archive = files.with_extension("tar");
        pack.arg(&haproxy).arg(&archive);
        self.finish("tar", pack, BUILD_TIMEOUT)?;
        let start = format!("CMD [{haproxy:?}, \"-db\", \"-f\", {HAPROXY_CONFIG:?}]");
        let archive = archive.display().to_string();
        let words = ["import", "--change", &start, &archive, HAPROXY_IMAGE];
        self.run(&words, BUILD_TIMEOUT).map(drop)
    }

    /// Runs `docker`, and returns its output.
    pub fn run(&self, words: &[&str], limit: Duration) -> Result<String> {
        let mut command = Command::new("docker");
        command.args(words).env("DOCKER_HOST", self.host());
        self.finish("docker", command, limit)
    }

    /// Returns the value of `DOCKER_HOST` for this engine.
    pub fn host(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    /// Returns the engine's network and mount namespaces.
    pub fn namespace(&self) -> Arc<Namespace> {
        Arc::clone(&self.network)
    }

    /// Moves the calling thread into the engine's network until the guard is dropped.
    pub fn enter(&self) -> Result<NetworkGuard> {
        self.network.enter()
    }

    fn finish(&self, name: &str, command: Command, limit: Duration) -> Result<String> {
        let log = self.trial.dir().join("docker").join(format!("{name}.log"));
        let printed = process::run(&self.trial, name, command, &log, limit)?;
        fs::remove_file(&log).with_context(|| log.display().to_string())?;
        Ok(printed)
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        // Containers are separate processes that nothing else would stop. Errors are ignored.
        if let Ok(all) = self.run(&["ps", "--all", "--quiet"], STOP_TIMEOUT) {
            let all: Vec<_> = all.split_whitespace().collect();
            if !all.is_empty() {
                let _ = self.run(
                    &[&["rm", "--force", "--volumes"], &all[..]].concat(),
                    STOP_TIMEOUT,
                );
            }
        }
        let _ = self.stop_engine();
    }
}
