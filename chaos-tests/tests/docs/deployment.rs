//! The site of "Deploy a secure cache": machines, a workstation, a CA, a name server and a bucket.
//!
//! They all share one private network. `docker` and `ssh` are the scripts in `deployment/`, which
//! run the guide's Compose file as processes with a read-only root, or on one real engine.

use std::{
    fs,
    net::Ipv4Addr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};
use weir_chaos_tests::{
    Trial,
    harness::{
        docker::Docker,
        object_storage::{self, ObjectStorage},
        pebble::{DIRECTORY, FROM_CONTAINERS, Pebble},
        program,
        tools::require,
    },
    workloads::buildstream::{BuildStream, Release},
};

use crate::{
    EXAMPLE, copy_from_checkout, root,
    runner::{MAX_MACHINES, Runner, Site, number, replace, zone},
};

pub(crate) const WORKSTATION: &str = "workstation";

const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 86_400);

/// A `sed` script that makes `prepare-machine` use files in a machine's home, instead of the
/// system's.
const OWN_FILES: &str = "s|/srv/weir|$HOME/srv|; s|/etc/fstab|fstab|; s|/etc/sysctl.d/||; s|/run/systemd/system|systemd|";

pub(crate) struct Deployment {
    pub(crate) pebble: Pebble,
    dir: PathBuf,
    /// The value of `DOCKER_HOST`, if containers are real.
    engine: Option<String>,
    /// The names in the pages, each with its replacement in the trial.
    names: Vec<(String, String)>,
}

/// Runs a test on empty machines. The images `weir` and `weir:new` contain this build's program,
/// and `weir:old` contains the program `old`.
pub(crate) fn with_machines(
    trial: &Trial,
    engine: Option<&Docker>,
    old: Option<&Path>,
    test: impl FnOnce(&Runner<Deployment>) -> Result<()>,
) -> Result<()> {
    require("bwrap", "bubblewrap")?;
    let bst = BuildStream::install(trial, Release::Two)?;
    object_storage::install(trial)?;
    let new = program::weir(trial)?;
    let images = trial.dir().join("images");
    fs::create_dir(&images)?;
    symlink(&new, images.join("weir"))?;
    for (tag, program) in old
        .into_iter()
        .flat_map(|old| [("weir:old", old), ("weir:new", &new)])
    {
        match engine {
            Some(engine) => engine.build_image(tag, program)?,
            None => symlink(program, images.join(tag))?,
        }
    }
    let pebble = match engine {
        Some(engine) => Pebble::start_in(trial, engine.namespace(), CERTIFICATE_LIFETIME)?,
        None => Pebble::start(trial, CERTIFICATE_LIFETIME)?,
    };
    pebble.trust_as_system_root()?;
    let _network = pebble.enter()?;
    let mut storage = ObjectStorage::spawn(trial)?;
    let runner = Runner::new(
        trial,
        Deployment::new(trial, pebble, engine, &storage),
        Some(&bst),
    )?;
    runner.run(WORKSTATION, "mkdir ../tmp; prepare-network")?;
    for machine in (1..=MAX_MACHINES).map(|number| format!("cache-{number}")) {
        let address = address(&machine)?;
        let setup = format!(
            "ip address add {address}/32 dev lo; cp \"$SAMPLES/compose/compose.yaml\" .
             sed \"{OWN_FILES}\" \"$SAMPLES/compose/prepare-machine\" > prepare-machine
             mkdir secrets; umask 077; truncate -s 1G disk"
        );
        runner.run(&machine, &setup)?;
    }
    for machine in [WORKSTATION, "developer"] {
        copy_from_checkout(EXAMPLE, &runner.home(machine)?)?;
    }
    symlink(program::chaos()?, runner.home(WORKSTATION)?.join("chaos"))?;
    storage.wait_ready()?;
    test(&runner)
}

pub(crate) fn address(machine: &str) -> Result<Ipv4Addr> {
    Ok(Ipv4Addr::new(10, 0, number(machine)?, 5))
}

impl Deployment {
    fn new(trial: &Trial, pebble: Pebble, engine: Option<&Docker>, bucket: &ObjectStorage) -> Self {
        let host = engine.map_or("127.0.0.1", |_| FROM_CONTAINERS);
        let names = [
            ("/dev/sdb", "disk".into()),
            ("/etc/weir", "secrets".into()),
            ("s3://backups/weir", bucket.url()),
            (
                "https://s3.example.com",
                bucket.endpoint().replace("127.0.0.1", host),
            ),
            ("EXAMPLEKEYID", object_storage::ACCESS_KEY.into()),
            ("example-secret", object_storage::SECRET_KEY.into()),
            ("sdk.example:11001", format!("{host}:9001")),
            ("hq.example:8980", format!("{host}:9001")),
        ];
        Self {
            pebble,
            dir: trial.dir().into(),
            engine: engine.map(Docker::host),
            names: names.map(|(name, own)| (name.into(), own)).into(),
        }
    }

    /// Sets the address records of a name, given as `NAME MACHINE...`.
    pub(crate) fn set_records(&self, records: &str) -> Result<()> {
        let mut words = records.split(' ');
        let name = words.next().context("the records have no name")?;
        let addresses = words.map(address).collect::<Result<_>>()?;
        self.pebble.names.set_addresses(name, addresses);
        Ok(())
    }
}

impl Site for Deployment {
    fn translate(&self, _: &str, text: &str) -> Result<String> {
        Ok(replace(text, &self.names))
    }

    fn adapt_file(&self, machine: &str, file: &str, text: &str) -> Result<String> {
        if file != ".env" {
            return Ok(text.into());
        }
        let names = [
            ("cache-1".into(), machine.into()),
            ("10.0.1.5".into(), address(machine)?.to_string()),
            ("ZONE=a".into(), format!("ZONE={}", zone(machine)?)),
        ];
        Ok(replace(text, &names))
    }

    fn configure(&self, _: &str, shell: &mut Command) -> Result<()> {
        shell
            .env("TRIAL", &self.dir)
            .env("TMPDIR", self.dir.join("tmp"));
        shell
            .env("SAMPLES", root().join("deploy"))
            .env("ACME_DIRECTORY", DIRECTORY);
        shell.env("DOCKER_HOST", self.engine.as_deref().unwrap_or_default());
        Ok(())
    }

    fn programs(&self) -> Vec<PathBuf> {
        let scripts = root().join("chaos-tests/tests/docs/deployment");
        let engine = self.engine.iter().map(|_| scripts.join("engine"));
        engine.chain([scripts.clone()]).collect()
    }
}
