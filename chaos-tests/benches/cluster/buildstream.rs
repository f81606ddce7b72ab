//! Times a real BuildStream as it pushes a directory to a server and pulls it.

use std::path::Path;

use anyhow::{Context, Result};
use weir_chaos_tests::{
    Trial,
    workloads::buildstream::{Auth, Part, Remote, Remotes},
};

use super::{
    load::{Figure, Stopwatch},
    servers::Server,
};
use crate::common::{client::Address, imported_tree::ImportedTree};

pub(super) const PUSH: &str = "BuildStream push";
pub(super) const PULL: &str = "BuildStream pull";

pub(super) struct Artifact(ImportedTree);

impl Artifact {
    pub(super) fn import(trial: &Trial, tree: &Path) -> Result<Self> {
        ImportedTree::new(trial, "bench", tree).map(Self)
    }

    pub(super) fn push(&self, server: &Server) -> Result<Figure> {
        let stopwatch = Stopwatch::start(server)?;
        self.0.push(&remotes(server)?)?;
        let (value, cpu) = stopwatch.stop()?;
        Ok(Figure { value, cpu })
    }

    pub(super) fn pull(&self, server: &Server) -> Result<Figure> {
        let stopwatch = Stopwatch::start(server)?;
        let (value, cpu) = self.0.pull(&remotes(server)?, || stopwatch.stop())??;
        Ok(Figure { value, cpu })
    }
}

fn remotes(server: &Server) -> Result<Remotes> {
    let remote = |address: &Address, part| Remote {
        url: address.url(),
        part,
        auth: address.ca.clone().map(|server_ca| Auth {
            server_ca,
            own: None,
        }),
    };
    let refs = server
        .refs
        .as_ref()
        .context("the server does not store refs")?;
    let artifacts = if refs.socket == server.address.socket {
        vec![remote(refs, Part::All)]
    } else {
        let storage = remote(&server.address, Part::Storage);
        vec![remote(refs, Part::Index), storage]
    };
    Ok(Remotes {
        artifacts,
        sources: Vec::new(),
    })
}
