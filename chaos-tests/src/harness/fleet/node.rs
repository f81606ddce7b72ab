//! A node of a fleet: its namespace, volume, configuration and process.

use std::{fs, path::PathBuf, sync::Arc};

use anyhow::{Context, Result};

use super::CLUSTER_NAME;
use crate::{
    faults::rig::{Namespace, Testbed, Volume, log_pipe::LogPipe, name_server::host_name},
    harness::{ports, process::Process},
};

/// Default ports, for a node that has its own namespace.
const PORTS: [u16; 3] = [8980, 8981, 8982];

/// One node of a fleet.
pub struct Node {
    /// The node's name in the cluster.
    pub name: String,
    pub zone: String,
    /// Advertised URL of the client port.
    pub client: String,
    /// Advertised URL of the admin port.
    pub admin: String,
    /// URLs of the same two ports inside the node's namespace, independent of its address.
    pub(super) own_client: String,
    pub(super) own_admin: String,
    /// Directory of the configuration and the logs. It is retained if the trial fails.
    pub dir: PathBuf,
    /// Listening addresses of the client, peer and admin ports.
    listen: [String; 3],
    /// Advertised addresses of the same three ports.
    advertised: [String; 3],
    /// The node's host name, if it issues its own certificate and rejects plain-text pushes.
    tls_name: Option<String>,
    // The field order matters: the process must be dropped before the resources that it uses.
    pub(super) process: Option<Process>,
    pub(super) log_pipe: Option<LogPipe>,
    pub(super) volume: Option<Volume>,
    pub(super) namespace: Arc<Namespace>,
    pub(super) namespace_number: Option<usize>,
    /// Capacity for blobs, unless a setting overrides it.
    pub(super) capacity_bytes: u64,
    /// The node's `weir` executable, if it differs from the fleet's.
    pub(super) weir: Option<PathBuf>,
    /// ACME settings, as `section.key=value`. If there are any, the client port requires TLS.
    pub(super) acme_settings: Vec<String>,
    pub(super) is_member: bool,
    pub(super) is_paused: bool,
    /// `true` if the test has deliberately corrupted blobs since the disk was last empty.
    pub(super) is_rotten: bool,
}

impl Node {
    pub(super) fn in_namespace(
        name: &str,
        zone: &str,
        dir: PathBuf,
        testbed: &Testbed,
        number: usize,
        volume: Volume,
    ) -> Node {
        let address = testbed.address(number);
        // Listen on all addresses, because a namespace's address can change while its node runs.
        let bind = PORTS.map(|port| format!("0.0.0.0:{port}"));
        let advertised = PORTS.map(|port| format!("{address}:{port}"));
        let namespace = testbed.namespace(number).clone();
        let mut node = Node::new(name, zone, dir, namespace, bind, advertised);
        node.namespace_number = Some(number);
        node.volume = Some(volume);
        node
    }

    pub(super) fn on_loopback(
        name: &str,
        zone: &str,
        dir: PathBuf,
        namespace: Arc<Namespace>,
    ) -> Result<Node> {
        let advertised = ports::free()?.map(|address| address.to_string());
        Ok(Node::new(
            name,
            zone,
            dir,
            namespace,
            advertised.clone(),
            advertised,
        ))
    }

    fn new(
        name: &str,
        zone: &str,
        dir: PathBuf,
        namespace: Arc<Namespace>,
        listen: [String; 3],
        advertised: [String; 3],
    ) -> Node {
        Node {
            name: name.into(),
            zone: zone.into(),
            client: format!("http://{}", advertised[0]),
            admin: format!("http://{}", advertised[2]),
            own_client: format!("http://{}", listen[0].replace("0.0.0.0", "127.0.0.1")),
            own_admin: format!("http://{}", listen[2].replace("0.0.0.0", "127.0.0.1")),
            dir,
            listen,
            advertised,
            tls_name: None,
            process: None,
            log_pipe: None,
            capacity_bytes: 0,
            namespace,
            namespace_number: None,
            volume: None,
            weir: None,
            acme_settings: Vec::new(),
            is_member: false,
            is_paused: false,
            is_rotten: false,
        }
    }

    /// Switches the client URLs to TLS. The admin URLs stay in plain text.
    pub(super) fn with_tls(mut self) -> Node {
        for url in [&mut self.client, &mut self.own_client] {
            *url = url.replacen("http://", "https://", 1);
        }
        self
    }

    /// Configures the node as the deployment guide does, under this host name.
    pub(super) fn secure(&mut self, host_name: String) {
        self.advertised[0] = format!("{host_name}:{}", PORTS[0]);
        self.client = format!("https://{}", self.advertised[0]);
        self.listen[2] = format!("127.0.0.1:{}", PORTS[2]);
        self.tls_name = Some(host_name);
    }

    /// Advertises a host name to other nodes instead of an address.
    pub(super) fn advertise_host_name(&mut self) -> Result<()> {
        let number = self.namespace_number.context("host names need a testbed")?;
        self.advertised[1] = format!("{}:{}", host_name(number), PORTS[1]);
        Ok(())
    }

    pub(super) fn advertise_peer(&mut self, address: String) {
        self.advertised[1] = address;
    }

    /// Returns the pipe of the node's standard error; see [`Options::piped_logs`](super::Options).
    pub(crate) fn log_pipe(&self) -> Result<&LogPipe> {
        let pipe = self.log_pipe.as_ref();
        pipe.with_context(|| format!("{} logs to a file", self.name))
    }

    /// Returns the advertised address of the peer port.
    pub fn peer(&self) -> &str {
        &self.advertised[1]
    }

    /// Returns the data directory as the node sees it.
    pub fn data(&self) -> PathBuf {
        match &self.volume {
            Some(volume) => volume.path().join("data"),
            None => self.dir.join("data"),
        }
    }

    /// Returns the data directory as this process sees it while the volume is mounted.
    pub fn data_outside(&self) -> PathBuf {
        match &self.volume {
            Some(volume) => volume.outside().join("data"),
            None => self.dir.join("data"),
        }
    }

    /// Returns the path of the configuration file.
    pub fn config(&self) -> PathBuf {
        self.dir.join("weir.toml")
    }

    /// Returns the path of the log file, which receives all of the node's output.
    pub fn log(&self) -> PathBuf {
        self.dir.join("weir.log")
    }

    /// Returns how many of the node's starts the cluster has accepted and recorded. A node serves
    /// clients before that happens.
    pub(crate) fn accepted_starts(&self) -> Result<usize> {
        let log = fs::read(self.log())?;
        let log = String::from_utf8_lossy(&log);
        Ok(log.matches("the cluster knows of this start").count())
    }

    /// Returns the node's volume. Fails on loopback, where it has none.
    pub fn volume(&self) -> Result<&Volume> {
        self.volume
            .as_ref()
            .with_context(|| format!("{} has no volume of its own", self.name))
    }

    pub(super) fn volume_mut(&mut self) -> Result<&mut Volume> {
        let name = &self.name;
        self.volume
            .as_mut()
            .with_context(|| format!("{name} has no volume of its own"))
    }

    /// Returns the process ID, if the node has a process.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// Returns `true` if the node belongs to the cluster, as far as this fleet knows.
    pub(crate) fn is_member(&self) -> bool {
        self.is_member
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Swaps all addresses with another node. The caller must rewrite both configurations.
    pub(super) fn swap_addresses(&mut self, other: &mut Node) {
        std::mem::swap(&mut self.client, &mut other.client);
        std::mem::swap(&mut self.admin, &mut other.admin);
        std::mem::swap(&mut self.own_client, &mut other.own_client);
        std::mem::swap(&mut self.own_admin, &mut other.own_admin);
        std::mem::swap(&mut self.listen, &mut other.listen);
        std::mem::swap(&mut self.advertised, &mut other.advertised);
    }

    pub(super) fn clock(&self) -> PathBuf {
        self.dir.join("clock")
    }

    pub(super) fn write_config(&self) -> Result<()> {
        let name = &self.name;
        let capacity_bytes = self.capacity_bytes;
        let tls = match &self.tls_name {
            Some(own) => format!("names = [{own:?}, {CLUSTER_NAME:?}]"),
            None => "allow_insecure_push = true".to_owned(),
        };
        let mut text = format!(
            "[node]\nname = {name:?}\nzone = {:?}\nhost = {name:?}\ndata = {:?}\n\
             [store]\ncapacity = {capacity_bytes}\n\
             [tls]\n{tls}\n",
            self.zone,
            self.data(),
        );
        for (section, addresses) in [("listen", &self.listen), ("advertise", &self.advertised)] {
            let [client, peer, admin] = addresses;
            text +=
                &format!("[{section}]\nclient = {client:?}\npeer = {peer:?}\nadmin = {admin:?}\n");
        }
        Ok(fs::write(self.config(), text)?)
    }
}
