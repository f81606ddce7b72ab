//! The sites for the quick start, the systemd page and the Docker page.

use std::{fs, net::TcpStream, path::PathBuf, process::Command};

use anyhow::Result;
use weir_chaos_tests::{Trial, harness::ports};

use crate::runner::{MAX_MACHINES, Runner, Site, number, replace, zone};

/// A developer's machine. It runs `weir dev` with three nodes.
pub(crate) const LAPTOP: &str = "laptop";

/// The first port in the pages. Each node has three ports.
const FIRST_PORT: u16 = 8980;
const PORTS_PER_NODE: u16 = 3;

const DEV_NODES: u16 = 3;

/// Machines that share the loopback address, each with its own ports. They need no privileges.
pub(crate) struct Machines {
    dir: PathBuf,
    first_port: u16,
}

impl Machines {
    pub(crate) fn new(trial: &Trial) -> Result<Machines> {
        let nodes = DEV_NODES + u16::from(MAX_MACHINES);
        Ok(Machines {
            dir: trial.dir().into(),
            first_port: ports::free_range(nodes * PORTS_PER_NODE)?,
        })
    }

    /// Returns the first port of a machine.
    fn port(&self, machine: &str) -> Result<u16> {
        let nodes_before = match machine {
            // The pages kill the laptop's first node, so commands go to the second.
            LAPTOP => 1,
            _ => DEV_NODES + u16::from(number(machine)?) - 1,
        };
        Ok(self.first_port + nodes_before * PORTS_PER_NODE)
    }
}

impl Site for Machines {
    fn translate(&self, machine: &str, text: &str) -> Result<String> {
        let data = self.dir.join(machine).join("data").display().to_string();
        let mut names = vec![("/var/lib/weir".to_owned(), data)];
        for node in 1..=MAX_MACHINES {
            let name = format!("cache-{node}");
            for (port, own) in (FIRST_PORT..).zip(self.port(&name)?..).take(3) {
                names.push((format!("{name}.example:{port}"), format!("127.0.0.1:{own}")));
            }
        }
        if machine == LAPTOP {
            let ports = (FIRST_PORT..).zip(self.first_port..);
            let ports = ports.take((DEV_NODES * PORTS_PER_NODE).into());
            names.extend(ports.map(|(port, own)| (port.to_string(), own.to_string())));
        }
        Ok(replace(text, &names))
    }

    fn adapt_file(&self, machine: &str, file: &str, text: &str) -> Result<String> {
        let mut text = text.replace("cache-1", machine);
        if file == "weir.toml" {
            text = text.replace("building-a", &format!("building-{}", zone(machine)?));
            // Unlike real machines, these share a host name and a network.
            text = text.replace("[node]", &format!("[node]\nhost = \"{machine}\""));
            text += "\n[listen]\n";
            for (port, name) in (FIRST_PORT..).zip(["client", "peer", "admin"]) {
                text += &format!("{name} = \"{machine}.example:{port}\"\n");
            }
        }
        Ok(text)
    }

    fn configure(&self, machine: &str, shell: &mut Command) -> Result<()> {
        let admin = self.port(machine)? + 2;
        shell.env("WEIR_NODE", format!("http://127.0.0.1:{admin}"));
        shell.env("DEV_PORT", self.first_port.to_string());
        Ok(())
    }
}

/// Prints what explains a failed block: each running node's own view of the cluster, and the
/// warnings and Raft events of all nodes in the order of time. The ends of the logs, which every
/// failed trial prints, may have none of them.
pub(crate) fn describe_nodes(runner: &Runner<Machines>) {
    let nodes = 0..DEV_NODES + u16::from(MAX_MACHINES);
    let admin_ports = nodes.map(|node| runner.site.first_port + node * PORTS_PER_NODE + 2);
    let running = admin_ports.filter(|port| TcpStream::connect(("127.0.0.1", *port)).is_ok());
    // The next script would append to the log of the failed one.
    let dir = runner.trial.dir();
    let _ = fs::rename(dir.join("block.log"), dir.join("failed-block.log"));
    let mut script = String::from("set +e; date -u\n");
    for port in running {
        script += &format!(
            "echo '--- status at port {port}'; timeout 20 weir status --tasks --node http://127.0.0.1:{port}\n"
        );
    }
    script += "echo '--- events'; cd ..; grep -rE --include='*.log' '^20.* (WARN|ERROR|weir_raft)' cache-* laptop |\n\
               sort -t : -k 2 | tail -n 100";
    match runner.run(LAPTOP, &script) {
        Ok(printed) => runner.trial.step(printed),
        Err(error) => runner
            .trial
            .step(format!("the nodes cannot be described: {error:#}")),
    }
}

/// One machine with a Docker engine. It has its own network, so its ports are not replaced.
pub(crate) struct DockerHost {
    pub(crate) dir: PathBuf,
    /// The value of `DOCKER_HOST`.
    pub(crate) engine: String,
}

impl Site for DockerHost {
    fn configure(&self, machine: &str, shell: &mut Command) -> Result<()> {
        let weir = "docker compose --file three-zones.yaml exec -T b weir";
        shell
            .env("DOCKER_HOST", &self.engine)
            .env("WEIR_COMMAND", weir);
        shell.current_dir(self.dir.join(machine).join("deploy/docker"));
        Ok(())
    }
}
