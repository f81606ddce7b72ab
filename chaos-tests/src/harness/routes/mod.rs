//! The documented routes from clients to a secure cluster, in a testbed.
//!
//! ```text
//!  client machines ──► cache.example ──► cache-1.example, cache-2.example, cache-3.example
//!                      the addresses of all nodes, or a proxy with its sample from deploy/proxy
//! ```
//!
//! Each machine has its own network, and the testbed's name server resolves these names. A sample
//! therefore runs unchanged, apart from the directory of its files.

mod proxy;

use std::{fmt, fs, path::PathBuf, process::Command, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use clap::ValueEnum;

use self::proxy::Proxy;
use crate::{
    Trial,
    faults::rig::{
        Link, Namespace, VolumeSpec,
        namespace::MachineGuard,
        testbed::{CLIENTS, both},
    },
    harness::{
        conda,
        fleet::{CLUSTER_NAME, Fleet, Options, node_host_name},
        process::Process,
        tools::{Missing, require},
        wait::eventually,
    },
};

/// Only a route that hangs reaches this timeout.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Enough space for a few hundred builds. The image is a sparse file.
const VOLUME_BYTES: u64 = 4 << 30;

/// A way for clients to reach a cluster through one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Route {
    /// One DNS name with the addresses of all nodes.
    Dns,
    /// The same name, through `weir proxy` on each client machine.
    WeirProxy,
    /// HAProxy in TCP mode, which passes TLS through.
    Tcp,
    /// HAProxy, terminating TLS.
    Haproxy,
    /// nginx, terminating TLS.
    Nginx,
    /// Traefik, terminating TLS.
    Traefik,
}

impl Route {
    /// Returns the path of the proxy, or of the program that installs it.
    pub fn required_program(self) -> Result<Option<PathBuf>, Missing> {
        Ok(Some(match self {
            Route::Dns | Route::WeirProxy => return Ok(None),
            Route::Tcp | Route::Haproxy => require("haproxy", "haproxy")?,
            Route::Nginx => require("nginx", "nginx-light")?,
            Route::Traefik => conda::installer()?,
        }))
    }

    #[must_use]
    pub(crate) fn terminates_tls(self) -> bool {
        self.has_balancer() && self != Route::Tcp
    }

    #[must_use]
    pub(crate) fn has_balancer(self) -> bool {
        !matches!(self, Route::Dns | Route::WeirProxy)
    }

    #[must_use]
    pub(crate) fn has_health_checks(self) -> bool {
        !matches!(self, Route::Dns | Route::Nginx)
    }
}

impl fmt::Display for Route {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().ok_or(fmt::Error)?;
        out.pad(value.get_name())
    }
}

/// Deviations from the guide's cluster and from the unmodified proxy sample.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// Configuration of every node, as `section.key=value`.
    pub settings: Vec<String>,
    /// `true` to follow the sample's instructions for `listen.trusted_proxies`.
    pub trusts_proxy: bool,
    /// `true` to give the proxy a CA that did not issue the nodes' certificates.
    pub has_wrong_ca: bool,
    /// `true` for nodes without TLS, on the route [`Route::Dns`].
    pub is_plain: bool,
    /// A `weir` executable to use instead of the one built from these sources.
    pub program: Option<PathBuf>,
}

/// A machine of the testbed that is not a node.
#[derive(Clone)]
pub struct Host {
    /// The number of the machine's namespace, which network rules refer to.
    pub number: usize,
    pub namespace: Arc<Namespace>,
}

/// Three nodes behind a route. While this value exists, the thread that started it is on a client
/// machine with no other network access, so install tools first.
pub struct RoutedCluster {
    // The fields are dropped in this order.
    _inside: MachineGuard,
    proxy: Option<(Host, Process)>,
    pub fleet: Fleet,
    pub route: Route,
    /// The address for clients.
    pub url: String,
    /// The CA that clients trust.
    pub ca: PathBuf,
    /// The token that may push.
    pub token: String,
}

impl RoutedCluster {
    /// Starts the nodes and the proxy, and waits until the route responds.
    pub fn start(trial: &Trial, route: Route, setup: &Setup) -> Result<RoutedCluster> {
        require("curl", "curl")?;
        let proxy = Proxy::install(trial, route)?;
        let names = setup
            .is_plain
            .then(|| format!("listen.names={CLUSTER_NAME}"));
        let options = Options {
            nodes: 0,
            settings: setup.settings.iter().cloned().chain(names).collect(),
            secure: !setup.is_plain,
            host_names: setup.is_plain,
            may_fill: true,
            program: setup.program.clone(),
            volume: VolumeSpec {
                bytes: VOLUME_BYTES,
                ..VolumeSpec::default()
            },
            ..Options::default()
        };
        let mut fleet = Fleet::in_testbed(trial, options)?;
        let proxy = match proxy {
            Some(proxy) => Some((add_host(&mut fleet)?, proxy)),
            None => None,
        };
        if let Some((host, proxy)) = proxy.as_ref().filter(|_| setup.trusts_proxy) {
            let address = fleet.testbed()?.address(host.number);
            fleet.configure(proxy.trusted_proxies(address)?);
        }
        start_nodes(&mut fleet)?;
        publish_names(&fleet, proxy.as_ref().map(|(host, _)| host))?;
        let cluster_ca = trial.dir().join("cluster-ca.pem");
        let (scheme, ca) = if setup.is_plain {
            ("http", String::new())
        } else {
            ("https", fleet.cluster_ca()?)
        };
        fs::write(&cluster_ca, ca)?;
        let proxy = match proxy {
            Some((host, proxy)) => {
                let process = proxy.start(&fleet, &host, &cluster_ca, setup)?;
                Some((host, process))
            }
            None => None,
        };
        let port = if proxy.is_some() { 443 } else { 8980 };
        let cluster = RoutedCluster {
            _inside: fleet.testbed()?.namespace(CLIENTS).enter_with_mounts()?,
            proxy,
            route,
            url: format!("{scheme}://{CLUSTER_NAME}:{port}"),
            ca: if route.terminates_tls() {
                fleet.certificate("ca.pem")
            } else {
                cluster_ca
            },
            token: fleet.create_token(0, "push", &["--may", "push"])?,
            fleet,
        };
        let options: &[&str] = if setup.has_wrong_ca { &[] } else { &["--fail"] };
        eventually("the route to respond", TIMEOUT, || {
            cluster.curl("/ui/login", options)
        })?;
        Ok(cluster)
    }

    /// Returns the URL for which each client machine runs `weir proxy`, if the route has that.
    #[must_use]
    pub(crate) fn proxied_url(&self) -> Option<&str> {
        (self.route == Route::WeirProxy).then_some(&self.url)
    }

    /// Returns the option with which `weir client-config` prints a configuration for the route.
    #[must_use]
    pub(crate) fn config_option(&self) -> String {
        match self.proxied_url() {
            Some(_) => "--proxy".into(),
            None => format!("--url={}", self.url),
        }
    }

    /// Adds a client machine.
    pub fn add_host(&mut self) -> Result<Host> {
        add_host(&mut self.fleet)
    }

    /// Updates the DNS records to match the current members. A proxy's list of nodes is unchanged.
    pub(crate) fn publish_names(&self) -> Result<()> {
        publish_names(&self.fleet, self.proxy())
    }

    /// Makes the cluster's name resolve to this node's address first.
    pub(crate) fn prefer(&self, node: usize) -> Result<()> {
        let testbed = self.fleet.testbed()?;
        let mut members = self.fleet.members();
        members.rotate_left(node);
        let addresses = members
            .into_iter()
            .map(|member| Ok(testbed.address(self.fleet.namespace_number(member)?)));
        testbed
            .name_server()?
            .set_addresses(CLUSTER_NAME, addresses.collect::<Result<_>>()?);
        Ok(())
    }

    /// Returns the proxy's machine, if the route has one.
    #[must_use]
    pub fn proxy(&self) -> Option<&Host> {
        self.proxy.as_ref().map(|(host, _)| host)
    }

    /// Puts `link` between a client machine and the proxy. Without a proxy, puts it between the
    /// client machine and each existing node.
    pub fn shape(&self, host: &Host, link: Link) -> Result<()> {
        let nodes = (0..self.fleet.nodes().len()).map(|node| self.fleet.namespace_number(node));
        let servers = match self.proxy() {
            Some(proxy) => vec![proxy.number],
            None => nodes.collect::<Result<_>>()?,
        };
        let pairs = servers.into_iter().flat_map(|to| both(host.number, to));
        let switch = self.fleet.testbed()?.switch();
        let _permanent = switch.add_layer("client link", pairs.map(|pair| (pair, link)));
        Ok(())
    }

    /// Requests a path with `curl` from the calling thread's network, and returns its output.
    pub fn curl(&self, path: &str, options: &[&str]) -> Result<String> {
        let mut curl = Command::new(require("curl", "curl")?);
        curl.env_clear();
        curl.args(["--silent", "--show-error", "--max-time", "120", "--cacert"]);
        curl.arg(&self.ca).args(options);
        let output = curl.arg(format!("{}{path}", self.url)).output()?;
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let printed = output.status.success().then(|| text(&output.stdout));
        printed.with_context(|| format!("{path}: {}", text(&output.stderr)))
    }
}

fn add_host(fleet: &mut Fleet) -> Result<Host> {
    let testbed = fleet.testbed_mut()?;
    let number = testbed.add_namespace()?;
    let namespace = testbed.namespace(number).clone();
    Ok(Host { number, namespace })
}

fn start_nodes(fleet: &mut Fleet) -> Result<()> {
    let first = fleet.make()?;
    fleet.init_with(first, &["--public"])?;
    fleet.start_all(&[first])?;
    for _ in 0..2 {
        let number = fleet.make()?;
        fleet.join_by_token(number, first)?;
        fleet.set_member(number, true);
        fleet.start_node(number)?;
    }
    fleet.wait_all_serving()?;
    fleet.wait_settled()
}

fn publish_names(fleet: &Fleet, proxy: Option<&Host>) -> Result<()> {
    let testbed = fleet.testbed()?;
    let server = testbed.name_server()?;
    let mut addresses = Vec::new();
    for node in fleet.members() {
        let address = testbed.address(fleet.namespace_number(node)?);
        server.set_addresses(&node_host_name(node), vec![address]);
        addresses.push(address);
    }
    let proxy = proxy.map(|proxy| vec![testbed.address(proxy.number)]);
    server.set_addresses(CLUSTER_NAME, proxy.unwrap_or(addresses));
    Ok(())
}
