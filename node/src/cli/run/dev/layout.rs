//! Directories, ports and configuration files of a development cluster.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use weir_daemon::config::Config;
use weir_store::Capacity;

use super::Dev;
use crate::cli::NodeArgs;

pub(super) struct Layout {
    pub(super) dir: PathBuf,
    pub(super) nodes: Vec<DevNode>,
}

pub(super) struct DevNode {
    /// The node's directory, which contains `weir.toml`, `weir.log` and `data/`.
    pub(super) dir: PathBuf,
    pub(super) config: Config,
}

impl Layout {
    /// Chooses directories and ports, and writes each node's weir.toml. An existing node keeps its
    /// zone and ports, because the other nodes have recorded them.
    pub(super) fn plan(dir: &Path, dev: &Dev, overrides: &[String]) -> anyhow::Result<Self> {
        // The listeners stay open until all ports are chosen, so that no port is chosen twice.
        let mut held = Vec::new();
        let count = usize::from(dev.nodes).max(existing_nodes(dir));
        let nodes = (0..count)
            .map(|index| {
                let dir = dir.join(format!("n{}", index + 1));
                fs::create_dir_all(&dir)
                    .with_context(|| format!("cannot create {}", dir.display()))?;
                let config = config(&dir, index, dev, overrides, &mut held)?;
                fs::write(dir.join("weir.toml"), config.to_toml())
                    .with_context(|| format!("cannot write into {}", dir.display()))?;
                Ok(DevNode { dir, config })
            })
            .collect::<anyhow::Result<Vec<_>>>()?;
        Ok(Self {
            dir: dir.to_owned(),
            nodes,
        })
    }
}

impl DevNode {
    pub(super) fn name(&self) -> &str {
        &self.config.node.name
    }

    /// Returns `true` if the node's data directory has been created already.
    pub(super) fn exists(&self) -> bool {
        self.config.node.data.join("node.json").exists()
    }

    pub(super) fn client_url(&self) -> String {
        let has_tls = self.config.has_client_tls();
        let scheme = if has_tls { "https" } else { "http" };
        format!("{scheme}://{}", self.config.listen.client)
    }

    /// Returns the arguments for calling the node's admin port.
    pub(super) fn admin(&self) -> NodeArgs {
        NodeArgs::at(self.admin_url())
    }

    pub(super) fn admin_url(&self) -> String {
        format!("http://{}", self.config.listen.admin)
    }
}

fn config(
    dir: &Path,
    index: usize,
    dev: &Dev,
    overrides: &[String],
    held: &mut Vec<TcpListener>,
) -> anyhow::Result<Config> {
    let file = dir.join("weir.toml");
    let data = dir.join("data");
    let mut config = Config::default();
    if data.join("node.json").exists() {
        let before = Config::load(&file, &[])?;
        config.node = before.node;
        config.listen = before.listen;
    } else {
        let Some(zone) = dev.zones.get(index % dev.zones.len().max(1)) else {
            bail!("--zones names no zone");
        };
        let first = match dev.base_port {
            0 => None,
            base => Some(
                u16::try_from(usize::from(base) + 3 * index)
                    .ok()
                    .filter(|port| *port < u16::MAX - 3)
                    .context("--base-port leaves too few ports for all nodes")?,
            ),
        };
        config.node.name = format!("n{}", index + 1);
        config.node.zone = zone.clone();
        // One host label each, to simulate a cluster of machines.
        config.node.host = format!("n{}", index + 1);
        config.node.data = data;
        let mut address = |offset| listen_address(first.map(|port| port + offset), held);
        config.listen.client = address(0)?;
        config.listen.peer = address(1)?;
        config.listen.admin = address(2)?;
    }
    config.store.capacity = Capacity::Bytes(dev.capacity);
    let text = config.to_toml();
    Ok(Config::parse(
        &file.display().to_string(),
        &text,
        overrides,
    )?)
}

/// Returns a loopback address with the given port, or else with a free one.
fn listen_address(port: Option<u16>, held: &mut Vec<TcpListener>) -> anyhow::Result<SocketAddr> {
    if let Some(port) = port {
        return Ok((Ipv4Addr::LOCALHOST, port).into());
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    held.push(listener);
    Ok(address)
}

/// Returns the number of nodes from an earlier run. All of them are started again.
fn existing_nodes(dir: &Path) -> usize {
    (1..)
        .take_while(|number| dir.join(format!("n{number}/data/node.json")).exists())
        .count()
}
