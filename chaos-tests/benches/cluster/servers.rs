//! Running deployments, and how Weir's are started. Each starts empty, and its files are deleted
//! when it is dropped.

use std::{
    any::Any,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Error, Result, anyhow};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        trial::tail,
    },
};

use super::{client::Address, proxy::Proxy};

/// Lines of each log that an error shows.
const LOG_LINES: usize = 5;

/// A server, or a cluster behind one of its nodes.
pub(super) struct Server {
    pub(super) address: Address,
    /// The Remote Asset service, if the server has one that accepts pushes.
    pub(super) refs: Option<Address>,
    pub(super) pids: Vec<u32>,
    pub(super) logs: Vec<PathBuf>,
    // Dropped in this order: the processes, then their files.
    pub(super) _processes: Box<dyn Any>,
    pub(super) directory: Directory,
}

impl Server {
    /// Adds the end of the server's logs to an error.
    pub(super) fn explain(&self, error: Error) -> Error {
        let end = |log: &PathBuf| format!("\n--- {}\n{}", log.display(), tail(log, LOG_LINES));
        anyhow!("{error:#}{}", String::from_iter(self.logs.iter().map(end)))
    }
}

/// A directory in that of the trial, deleted when it is dropped.
pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    pub(super) fn new(trial: &Trial, name: &str) -> Result<Self> {
        let path = trial.dir().join(name);
        fs::create_dir(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Anything left is deleted with the trial.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// How to start Weir. Everything else is its default configuration.
#[derive(Clone, Copy)]
pub(super) struct Weir<'a> {
    pub(super) trial: &'a Trial,
    pub(super) program: &'a Path,
    /// On every hop, or on none.
    pub(super) tls: bool,
    /// Must differ between deployments that run at the same time.
    pub(super) directory: &'static str,
    pub(super) settings: &'static [&'static str],
}

impl Weir<'_> {
    pub(super) fn start(self, nodes: usize) -> Result<Server> {
        let directory = Directory::new(self.trial, self.directory)?;
        let fleet = self.fleet(nodes)?;
        self.server(fleet, directory)
    }

    /// Starts nodes that reach each other only through the returned proxies, 25 ms apart.
    pub(super) fn start_apart(self, nodes: usize) -> Result<(Server, Vec<Proxy>)> {
        let directory = Directory::new(self.trial, self.directory)?;
        let mut fleet = self.fleet(0)?;
        let mut proxies = Vec::new();
        for number in 0..nodes {
            fleet.make()?;
            let proxy = Proxy::to(fleet.node(number).peer().parse()?)?;
            fleet.advertise_peer(number, proxy.socket)?;
            proxies.push(proxy);
            match number {
                0 => fleet.init(number),
                _ => fleet.join(number),
            }?;
            fleet.start_all(&[number])?;
            fleet.wait_members()?;
        }
        Ok((self.server(fleet, directory)?, proxies))
    }

    fn fleet(self, nodes: usize) -> Result<Fleet> {
        let mut options = Options {
            nodes,
            tls: self.tls,
            folder: self.directory,
            program: Some(self.program.into()),
            ..Options::plain()
        };
        options
            .settings
            .extend(self.settings.iter().map(|it| (*it).into()));
        if !self.tls {
            options.settings.push("tls.peer=off".into());
        }
        Fleet::on_loopback(self.trial, options)
    }

    fn server(self, fleet: Fleet, directory: Directory) -> Result<Server> {
        let url = &fleet.node(0).client;
        let address = Address {
            socket: url.split_once("://").context("not a URL")?.1.parse()?,
            ca: self.tls.then(|| fleet.certificate("ca.pem")),
        };
        Ok(Server {
            refs: Some(address.clone()),
            address,
            pids: fleet.pids()(),
            logs: fleet.nodes().iter().map(|node| node.log()).collect(),
            _processes: Box::new(fleet),
            directory,
        })
    }
}
