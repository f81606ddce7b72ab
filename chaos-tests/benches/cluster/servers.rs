//! Running deployments, and the code that starts Weir's. Each deployment starts empty, and its
//! files are deleted when it is dropped.

use std::{
    any::Any,
    path::{Path, PathBuf},
};

use anyhow::{Error, Result, anyhow};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        link::{Link, LinkShape},
        trial::tail,
    },
};

use crate::common::{
    client::Address,
    launcher::{Cluster, Directory},
};

/// Number of lines from the end of each log that an error includes.
const LOG_LINES: usize = 5;

/// A single server, or a cluster that is accessed through one of its nodes.
pub(super) struct Server {
    pub(super) address: Address,
    /// The Remote Asset service, if the server has one that accepts pushes.
    pub(super) refs: Option<Address>,
    pub(super) pids: Vec<u32>,
    pub(super) logs: Vec<PathBuf>,
    pub(super) processes: Processes,
    /// The link between the nodes, if they are apart.
    pub(super) peer_link: Option<Link>,
}

/// The processes and the files of a server, which are removed when this is dropped.
pub(super) enum Processes {
    Weir(Box<Cluster>),
    Peer {
        // Fields are dropped in order, so the processes end before their files are deleted.
        _running: Box<dyn Any>,
        directory: Directory,
    },
}

impl Server {
    fn weir(cluster: Cluster) -> Result<Self> {
        let address = cluster.address()?;
        Ok(Self {
            refs: Some(address.clone()),
            address,
            pids: cluster.fleet.running_pids(),
            logs: cluster
                .fleet
                .nodes()
                .iter()
                .map(|node| node.log())
                .collect(),
            processes: Processes::Weir(Box::new(cluster)),
            peer_link: None,
        })
    }

    /// Returns the nodes, if the server is Weir.
    pub(super) fn fleet(&self) -> Option<&Fleet> {
        match &self.processes {
            Processes::Weir(cluster) => Some(&cluster.fleet),
            Processes::Peer { .. } => None,
        }
    }

    /// Returns the directory that holds all of the server's files.
    pub(super) fn directory(&self) -> &Path {
        match &self.processes {
            Processes::Weir(cluster) => &cluster.directory.0,
            Processes::Peer { directory, .. } => &directory.0,
        }
    }

    /// Waits until Weir has replicated and compressed all blobs. The peers have no such work.
    pub(super) fn settle(&mut self) -> Result<()> {
        match &mut self.processes {
            Processes::Weir(cluster) => cluster.settle(),
            Processes::Peer { .. } => Ok(()),
        }
    }

    /// Adds the end of the server's logs to an error.
    pub(super) fn explain(&self, error: Error) -> Error {
        let end = |log: &PathBuf| format!("\n--- {}\n{}", log.display(), tail(log, LOG_LINES));
        anyhow!("{error:#}{}", String::from_iter(self.logs.iter().map(end)))
    }
}

/// The options for starting Weir. All other settings have their defaults.
#[derive(Clone, Copy)]
pub(super) struct Weir<'a> {
    pub(super) trial: &'a Trial,
    pub(super) program: &'a Path,
    /// Whether every hop uses TLS. Otherwise none does.
    pub(super) tls: bool,
    /// The directory name, which must differ between deployments that run at the same time.
    pub(super) directory: &'static str,
    pub(super) settings: &'static [&'static str],
}

impl Weir<'_> {
    pub(super) fn start(self, nodes: usize) -> Result<Server> {
        Server::weir(self.cluster(nodes)?)
    }

    /// Starts nodes that reach each other only across a link. Requests go to a follower, as those
    /// of most clients do.
    pub(super) fn start_apart(self, nodes: usize, shape: LinkShape) -> Result<Server> {
        let mut cluster = self.cluster(0)?;
        let link = Link::new(shape)?;
        let fleet = &mut cluster.fleet;
        for number in 0..nodes {
            fleet.make()?;
            fleet.advertise_peer(number, link.to(fleet.node(number).peer().parse()?)?)?;
            match number {
                0 => fleet.init(number),
                _ => fleet.join(number),
            }?;
            fleet.start_all(&[number])?;
            fleet.wait_members()?;
        }
        let follower = &fleet.node((fleet.wait_leader()? + 1) % nodes).client;
        let socket = follower.rsplit('/').next().unwrap_or_default().parse()?;
        let mut server = Server::weir(cluster)?;
        server.address = server.address.via(socket);
        (server.refs, server.peer_link) = (Some(server.address.clone()), Some(link));
        Ok(server)
    }

    pub(super) fn cluster(self, nodes: usize) -> Result<Cluster> {
        Cluster::start(self.trial, self.options(nodes))
    }

    pub(super) fn options(self, nodes: usize) -> Options {
        let mut options = Options {
            nodes,
            tls: self.tls,
            directory: self.directory,
            program: Some(self.program.into()),
            ..Options::plain()
        };
        options
            .settings
            .extend(self.settings.iter().map(|setting| (*setting).into()));
        if !self.tls {
            options.settings.push("tls.peer=off".into());
        }
        options
    }
}
