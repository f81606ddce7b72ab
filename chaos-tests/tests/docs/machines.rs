//! Simulated machines on which blocks run: directories of one trial, each with its own ports.
//!
//! The host names and ports in the pages are replaced with the trial's, both in blocks and in
//! their expected output.

use std::{
    cell::OnceCell,
    env, fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{Trial, buildstream::BuildStream, docker::Docker, ports, process, program};

use crate::scripts;

/// Timeout of one block; only a hang reaches it.
const BLOCK_LIMIT: Duration = Duration::from_secs(300);

/// A developer's machine. It runs `weir dev` with three nodes.
pub(crate) const LAPTOP: &str = "laptop";

/// The machine with a Docker engine. It has its own network, so its ports are not replaced.
pub(crate) const DOCKER: &str = "docker-host";

/// First port in the pages; each node has three.
const FIRST_PORT: u16 = 8980;
const PORTS_OF_A_NODE: u16 = 3;

/// Nodes with ports: those of `weir dev`, and the machines `cache-1` to `cache-9`.
const DEV_NODES: u16 = 3;
const NODES: u16 = DEV_NODES + 9;

/// How `await-healthy` reaches a node on [`DOCKER`].
const WEIR_IN_COMPOSE: &str = "docker compose --file three-zones.yaml exec -T b weir";

pub(crate) struct Machines {
    trial: Trial,
    first_port: u16,
    bst: Option<BuildStream>,
    /// Started on first use.
    docker: OnceCell<Docker>,
}

impl Machines {
    pub(crate) fn new(trial: &Trial, bst: Option<BuildStream>) -> Result<Machines> {
        let bin = trial.dir().join("bin");
        fs::create_dir(&bin)?;
        // The trial kills leftover processes whose path is inside its directory.
        symlink(program::weir(trial)?, bin.join("program"))?;
        for (name, script) in scripts::ALL {
            fs::write(bin.join(name), script)?;
            fs::set_permissions(bin.join(name), fs::Permissions::from_mode(0o755))?;
        }
        Ok(Machines {
            trial: trial.clone(),
            first_port: ports::free_range(NODES * PORTS_OF_A_NODE)?,
            bst,
            docker: OnceCell::new(),
        })
    }

    /// The Docker engine.
    fn docker(&self) -> Result<&Docker> {
        if let Some(docker) = self.docker.get() {
            return Ok(docker);
        }
        let docker = Docker::start(&self.trial)?;
        Ok(self.docker.get_or_init(|| docker))
    }

    /// The home directory of a machine.
    pub(crate) fn home(&self, machine: &str) -> Result<PathBuf> {
        let home = self.trial.dir().join(machine);
        fs::create_dir_all(&home)?;
        Ok(home)
    }

    /// Runs a script on a machine and returns its output.
    pub(crate) fn run(&self, machine: &str, place: &str, script: &str) -> Result<String> {
        let home = self.home(machine)?;
        let log = self.trial.dir().join("block.log");
        let mut path = vec![self.trial.dir().join("bin")];
        path.extend(
            self.bst
                .iter()
                .filter_map(|bst| bst.bst.parent())
                .map(Path::to_owned),
        );
        path.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
        path.extend(["/usr/sbin", "/sbin"].map(PathBuf::from));
        let mut shell = Command::new("sh");
        shell
            .args(["-eux", "-c", &self.translate(machine, script)?])
            .current_dir(&home)
            .env("HOME", &home)
            .env("LC_ALL", "C.UTF-8")
            .env("PATH", env::join_paths(path)?)
            .env("DEV_PORT", self.first_port.to_string())
            .env_remove("WEIR_CONFIG");
        let _network = match machine {
            DOCKER => {
                let docker = self.docker()?;
                shell.env("DOCKER_HOST", docker.host());
                shell.env("WEIR_COMMAND", WEIR_IN_COMPOSE);
                shell.current_dir(home.join("deploy/docker"));
                Some(docker.enter()?)
            }
            _ => {
                // The pages kill the first node of the laptop.
                let first = if machine == LAPTOP {
                    PORTS_OF_A_NODE
                } else {
                    0
                };
                let admin = self.port(machine)? + first + 2;
                shell.env("WEIR_NODE", format!("http://127.0.0.1:{admin}"));
                None
            }
        };
        for variable in ["XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"] {
            shell.env_remove(variable);
        }
        self.trial.step(format!("{place} on {machine}"));
        let printed = process::run(&self.trial, "the script", shell, &log, BLOCK_LIMIT)
            .with_context(|| {
                format!(
                    "{place} fails on {machine}, at the last line below that begins with `+`. If \
                     it can never run here, put <!-- not run: REASON --> above the block"
                )
            })?;
        // A failed trial prints every remaining log; keep only the failing block's.
        fs::remove_file(log)?;
        let lines = printed.lines().filter(|line| !line.starts_with('+'));
        Ok(lines.collect::<Vec<_>>().join("\n"))
    }

    /// Writes a `file:` block, replacing the example `cache-1` in `building-a` with this machine.
    pub(crate) fn write(&self, machine: &str, file: &str, text: &str) -> Result<()> {
        let path = self.home(machine)?.join(file);
        fs::create_dir_all(path.parent().context("a file has a parent")?)?;
        let mut text = text.replace("cache-1", machine);
        if file == "weir.toml" {
            let zone = char::from(b'a' + number(machine)? as u8 - 1);
            text = text.replace("building-a", &format!("building-{zone}"));
            // Unlike real machines, these share a host name and a network.
            text = text.replace("[node]", &format!("[node]\nhost = \"{machine}\""));
            text += "\n[listen]\n";
            for (port, name) in (FIRST_PORT..).zip(["client", "peer", "admin"]) {
                text += &format!("{name} = \"{machine}.example:{port}\"\n");
            }
        }
        Ok(fs::write(path, self.translate(machine, &text)?)?)
    }

    /// Replaces the pages' paths and addresses with the trial's.
    pub(crate) fn translate(&self, machine: &str, text: &str) -> Result<String> {
        if machine == DOCKER {
            return Ok(text.to_owned());
        }
        let data = self.home(machine)?.join("data").display().to_string();
        let mut names = vec![("/var/lib/weir".to_owned(), data)];
        for node in 1..=NODES - DEV_NODES {
            let name = format!("cache-{node}");
            for (port, own) in (FIRST_PORT..).zip(self.port(&name)?..).take(3) {
                names.push((format!("{name}.example:{port}"), format!("127.0.0.1:{own}")));
            }
        }
        if machine == LAPTOP {
            let ports = (FIRST_PORT..).zip(self.first_port..);
            let ports = ports.take((DEV_NODES * PORTS_OF_A_NODE).into());
            names.extend(ports.map(|(port, own)| (port.to_string(), own.to_string())));
        }
        Ok(replace(text, &names))
    }

    /// First port of a machine.
    fn port(&self, machine: &str) -> Result<u16> {
        let nodes_before = match machine {
            LAPTOP => 0,
            _ => DEV_NODES + number(machine)? - 1,
        };
        Ok(self.first_port + nodes_before * PORTS_OF_A_NODE)
    }
}

/// 3 for `cache-3`.
fn number(machine: &str) -> Result<u16> {
    let number = machine
        .strip_prefix("cache-")
        .and_then(|end| end.parse().ok());
    let number = number.with_context(|| format!("no machine is called {machine:?}"))?;
    ensure!(
        (1..=NODES - DEV_NODES).contains(&number),
        "too many machines"
    );
    Ok(number)
}

/// Replaces names in a single pass, so a replacement is never replaced again.
fn replace(text: &str, names: &[(String, String)]) -> String {
    let mut replaced = String::new();
    let mut rest = text;
    while let Some(next) = rest.chars().next() {
        let name = names.iter().find(|(name, _)| rest.starts_with(name));
        let (len, put) = match name {
            Some((name, put)) => (name.len(), &**put),
            None => (next.len_utf8(), &rest[..next.len_utf8()]),
        };
        replaced += put;
        rest = &rest[len..];
    }
    replaced
}

#[test]
fn names_are_replaced_once() {
    let names = [("a", "b"), ("b", "c")].map(|(name, put)| (name.into(), put.into()));
    assert_eq!(replace("abä", &names), "bcä");
}
