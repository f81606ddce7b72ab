//! The commands that CI and developers run against a cache on two nights.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use tempfile::TempDir;

use self::Cache::{Built, Empty, Laptop, Sources};
use super::{
    client_config::{
        ClientConfig,
        Role::{self, Ci, Developer, Runner},
        Servers,
    },
    cost::{Cost, Meter},
    system::{COMMAND_TIMEOUT, System},
};
use crate::{
    Trial,
    harness::{
        local_proxy::{Launch, LocalProxy},
        process,
    },
    workloads::buildstream::{BuildStream, Machine, Queues, Release, Remotes},
};

/// One `bst` command.
pub struct Phase {
    pub name: &'static str,
    /// Whether the client is far from the cache.
    pub is_far: bool,
    role: Role,
    cache: Cache,
    night: usize,
    command: &'static str,
}

/// The local cache with which a phase begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cache {
    Empty,
    /// It has the sources of all elements, and no artifact.
    Sources,
    /// It has the artifacts of both nights.
    Built,
    /// It has what the earlier phases of the same developer have pulled.
    Laptop,
}

const PUSH_PACKAGES: &str = "artifact push --deps all system.bst";
const PUSH_IMAGE: &str = "artifact push --deps none image.bst";
const PUSH_ALL: &str = "artifact push --deps all system.bst image.bst";
const PULL_PACKAGES: &str = "artifact pull --deps all system.bst";
const PULL_IMAGE: &str = "artifact pull --deps none image.bst";
const PULL_ALL: &str = "artifact pull --deps all system.bst image.bst";
const BUILD_PACKAGES: &str = "build packages.bst";
const BUILD_ALL: &str = "build system.bst image.bst";

/// The phases in their order. Each needs the pushes before it.
#[rustfmt::skip]
pub const PHASES: [Phase; 11] = [
    Phase::new("Build with all misses, far", Developer, Sources, 0, BUILD_PACKAGES).far(),
    Phase::new("First push of the packages", Ci, Built, 0, PUSH_PACKAGES),
    Phase::new("First push of the image", Ci, Built, 0, PUSH_IMAGE),
    Phase::new("No-op build, far", Ci, Built, 0, BUILD_ALL).far(),
    Phase::new("First pull of everything", Developer, Empty, 0, PULL_ALL),
    Phase::new("First pull of the packages, far", Developer, Laptop, 0, PULL_PACKAGES).far(),
    Phase::new("First pull of the image, far", Developer, Laptop, 0, PULL_IMAGE).far(),
    Phase::new("Second push of everything", Ci, Built, 1, PUSH_ALL),
    Phase::new("Second pull of the packages, far", Developer, Laptop, 1, PULL_PACKAGES).far(),
    Phase::new("Second pull of the image, far", Developer, Laptop, 1, PULL_IMAGE).far(),
    Phase::new("Build with `storage-service`, far", Runner, Empty, 1, BUILD_ALL).far(),
];

impl Phase {
    const fn new(
        name: &'static str,
        role: Role,
        cache: Cache,
        night: usize,
        command: &'static str,
    ) -> Self {
        Self {
            name,
            is_far: false,
            role,
            cache,
            night,
            command,
        }
    }

    const fn far(self) -> Self {
        Self {
            is_far: true,
            ..self
        }
    }

    /// Returns `true` if this phase pushes the first night, which nearly all others need.
    #[must_use]
    pub fn is_first_push(&self) -> bool {
        [PUSH_PACKAGES, PUSH_IMAGE].contains(&self.command)
    }

    /// Returns `true` if the cache has everything of a night after this phase.
    #[must_use]
    pub fn completes_a_night(&self) -> bool {
        [PUSH_IMAGE, PUSH_ALL].contains(&self.command)
    }
}

/// The machines that use one cache. Their local caches are deleted when this is dropped.
pub struct Clients<'a> {
    trial: &'a Trial,
    bst: BuildStream,
    system: &'a System,
    config: &'a ClientConfig,
    laptop: TempDir,
}

impl<'a> Clients<'a> {
    pub fn new(trial: &'a Trial, system: &'a System, config: &'a ClientConfig) -> Result<Self> {
        Ok(Self {
            trial,
            bst: BuildStream::install(trial, Release::Two)?,
            system,
            config,
            laptop: tempfile::tempdir_in(&system.dir)?,
        })
    }

    /// Runs a phase, and returns BuildStream's counts of elements and the cost.
    pub fn run(
        &self,
        phase: &Phase,
        servers: &Servers,
        meter: Meter<'_>,
    ) -> Result<(Queues, Cost)> {
        // It is beside the built cache, so that it can have hard links to its files.
        let scratch = tempfile::tempdir_in(&self.system.dir)?;
        let cache = match phase.cache {
            Built => self.system.built_cache(),
            Laptop => self.laptop.path().to_owned(),
            Empty | Sources => scratch.path().to_owned(),
        };
        if phase.cache == Sources {
            self.link_sources(&cache)?;
        }
        let machine = Machine::new(self.trial, &self.bst, "system", &Remotes::none())?;
        let machine = machine.with_cache(&cache)?.with_timeout(COMMAND_TIMEOUT);
        let words = Vec::from_iter(phase.command.split(' '));
        let project = self.system.project(phase.night);
        // A proxy runs for one phase, so its CPU time counts as the client's.
        let measured = meter.measure(|| {
            let proxy = self.start_proxy(servers, phase, scratch.path())?;
            let local = proxy.as_ref().map(|proxy| Servers::plain(&proxy.url));
            machine.paste(
                &self
                    .config
                    .text(phase.role, local.as_ref().unwrap_or(servers)),
            )?;
            let queues = machine.bst(&project, &words)?;
            proxy.map(LocalProxy::stop).transpose().map(|_| queues)
        });
        let output = machine.last_output();
        machine.remove()?;
        // A miss is no error for BuildStream, and would look like a fast pull.
        ensure!(
            phase.cache == Sources || !output?.contains("does not have"),
            "{} had misses",
            phase.name
        );
        measured
    }

    /// Starts a client's proxy, if it has one. Only that of the laptop has blobs of earlier phases.
    fn start_proxy(
        &self,
        servers: &Servers,
        phase: &Phase,
        scratch: &Path,
    ) -> Result<Option<LocalProxy>> {
        let Some(program) = &servers.proxy else {
            return Ok(None);
        };
        let mut launch = Launch::of(program, self.trial, &servers.blobs)?;
        launch.dir = match phase.cache {
            Laptop => self.laptop.path().join("weir"),
            _ => scratch.join("weir"),
        };
        if let Some(ca) = &servers.ca {
            launch = launch.with("--ca", ca);
        }
        launch.start().map(Some)
    }

    /// Gives a cache all blobs of the built one, and the records of its sources.
    fn link_sources(&self, cache: &Path) -> Result<()> {
        fs::create_dir(cache.join("cas"))?;
        for (options, path) in [("-al", "cas/objects"), ("-a", "source_protos")] {
            let mut copy = Command::new("cp");
            copy.arg(options).arg(self.system.built_cache().join(path));
            copy.arg(cache.join(path));
            let log = self.trial.dir().join("cp.log");
            process::run(self.trial, "cp", copy, &log, COMMAND_TIMEOUT)?;
        }
        Ok(())
    }
}
