//! Machines on which blocks run: folders of one trial, with ports of their own.
//!
//! Names and addresses of the documents are replaced by those of this trial, in blocks as
//! well as in what they are to print. `weir` is a script that runs the real one and leaves
//! in the background what would stay in the foreground.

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

/// A bound for a hang; all blocks together take less.
const BLOCK_LIMIT: Duration = Duration::from_secs(180);

/// The machine of a developer. Its `weir dev` has three nodes.
pub(crate) const LAPTOP: &str = "laptop";

/// The machine with a Docker engine. It is in `deploy/docker`, and its ports are its own.
pub(crate) const DOCKER: &str = "docker-host";

/// First port in the documents; each node has three.
const FIRST_PORT: u16 = 8980;
const PORTS_OF_A_NODE: u16 = 3;

/// Nodes with ports: those of `weir dev`, and the machines `cache-1` to `cache-9`.
const DEV_NODES: u16 = 3;
const NODES: u16 = DEV_NODES + 9;

/// `weir`: goes on as soon as a node, or all nodes of `weir dev`, serve.
const WEIR: &str = r#"#!/bin/sh
program=$(dirname "$0")/program
case $1 in
serve) serves='weir status' ;;
dev) serves='test -f weir-dev/dev.json'; set -- "$@" --base-port "$DEV_PORT" ;;
*) exec "$program" "$@" ;;
esac
# Nodes that begin a cluster together wait for each other, so it is enough that one has started.
has_started() { grep -q -x program /proc/$!/comm; }
case "$*" in *--peers*) serves=has_started ;; esac
setsid "$program" "$@" >>weir.log 2>&1 &
echo $! >weir.pid
until $serves >/dev/null 2>&1; do
    kill -0 $! || { tail weir.log >&2; exit 1; }
    sleep 0.1
done
"#;

/// `cargo`: the program is built already.
const CARGO: &str = r#"#!/bin/sh
case "$*" in
"run --profile quick --bin weir -- "*) shift 6; exec weir "$@" ;;
esac
echo "only weir can be run here, not: cargo $*" >&2
exit 1
"#;

/// `await TEXT`: waits until a line of the table of nodes, or of the status, has it.
const AWAIT: &str = r#"#!/bin/sh
weir=${WEIR_BY:-weir}
until { $weir node list; $weir status; $weir status --json; } | grep -q -e "$1"; do
    sleep 0.2
done
"#;

/// Command by which `await` reaches a node on [`DOCKER`].
const WEIR_BY: &str = "docker compose --file three-zones.yaml exec -T b weir";

/// `docker`, with the older program for `docker compose`.
const DOCKER_SCRIPT: &str = r#"#!/bin/sh
case $1 in
compose) shift; exec docker-compose "$@" ;;
*) exec /usr/bin/docker "$@" ;;
esac
"#;

/// `stop SIGNAL MACHINE`: ends the node of a machine, and waits until its last thread is gone.
const STOP: &str = r#"#!/bin/sh
pid=$(cat "../$2/weir.pid")
kill "-$1" "$pid"
while grep -q -s '^State:.[^ZX]' /proc/"$pid"/task/*/status; do sleep 0.1; done
"#;

/// `open-cluster MACHINE...`: takes the access rules and TLS from the cluster of these machines,
/// and TLS from those that come later. The commands of later pages are written for such a cluster.
const OPEN_CLUSTER: &str = r#"#!/bin/sh -e
echo '# no rules' | weir access set -
sed -i '/^\[tls\]/d; /^names = /d' ../cache-*/weir.toml
for machine; do
    stop TERM "$machine"
    cd "../$machine"
    admin=$(sed -n 's/^admin = "\(.*\)"/\1/p' weir.toml | head -n 1)
    WEIR_NODE=http://$admin weir serve --config weir.toml
done
"#;

pub(crate) struct Machines {
    trial: Trial,
    first_port: u16,
    bst: Option<BuildStream>,
    /// Started when it is needed.
    docker: OnceCell<Docker>,
}

impl Machines {
    pub(crate) fn new(trial: &Trial, bst: Option<BuildStream>) -> Result<Machines> {
        let bin = trial.dir().join("bin");
        fs::create_dir(&bin)?;
        // A name below the trial, which ends what is left of its own.
        symlink(program::weir(trial)?, bin.join("program"))?;
        let scripts = [
            ("weir", WEIR),
            ("cargo", CARGO),
            ("await", AWAIT),
            ("stop", STOP),
            ("open-cluster", OPEN_CLUSTER),
            ("docker", DOCKER_SCRIPT),
        ];
        for (name, script) in scripts {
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

    /// The folder of a machine, which is its home.
    pub(crate) fn home(&self, machine: &str) -> Result<PathBuf> {
        let home = self.trial.dir().join(machine);
        fs::create_dir_all(&home)?;
        Ok(home)
    }

    /// Runs a script on a machine to its end, and returns what its commands printed.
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
                shell.env("WEIR_BY", WEIR_BY);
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
        for folder in ["XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"] {
            shell.env_remove(folder);
        }
        self.trial.step(format!("{place} on {machine}"));
        let printed = process::run(&self.trial, "the script", shell, &log, BLOCK_LIMIT)
            .with_context(|| {
                format!(
                    "{place} fails on {machine}, at the last line below that begins with `+`. If \
                     it can never run here, put <!-- not run: REASON --> above the block"
                )
            })?;
        // The log of a block that fails is shown, and no other.
        fs::remove_file(log)?;
        let lines = printed.lines().filter(|line| !line.starts_with('+'));
        Ok(lines.collect::<Vec<_>>().join("\n"))
    }

    /// Writes a file of the documents, which has `cache-1` in `building-a` as an example.
    pub(crate) fn write(&self, machine: &str, file: &str, text: &str) -> Result<()> {
        let path = self.home(machine)?.join(file);
        fs::create_dir_all(path.parent().context("a file is in a folder")?)?;
        let mut text = text.replace("cache-1", machine);
        if file == "weir.toml" {
            let zone = char::from(b'a' + number(machine)? as u8 - 1);
            text = text.replace("building-a", &format!("building-{zone}"));
            // What real machines need not say: they differ in name, and may use the same ports.
            text = text.replace("[node]", &format!("[node]\nhost = \"{machine}\""));
            text += "\n[listen]\n";
            for (port, name) in (FIRST_PORT..).zip(["client", "peer", "admin"]) {
                text += &format!("{name} = \"{machine}.example:{port}\"\n");
            }
        }
        Ok(fs::write(path, self.translate(machine, &text)?)?)
    }

    /// Replaces names of the documents by those of this trial.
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

/// Replaces each name once: what took its place is left alone.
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
