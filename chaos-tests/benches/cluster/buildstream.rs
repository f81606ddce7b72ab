//! A real BuildStream pushes a directory as one artifact, and pulls it into an empty cache.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::process,
    workloads::buildstream::{Auth, BuildStream, Machine, Part, Project, Release, Remote, Remotes},
};

use super::{
    client::Address,
    load::{Figure, Stopwatch},
    servers::Server,
};

pub(super) const PUSH: &str = "BuildStream push";
pub(super) const PULL: &str = "BuildStream pull";

const COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// An artifact in the cache of the machine that built it.
pub(super) struct Artifact {
    project: Project,
    name: String,
    builder: Machine,
    puller: Machine,
}

impl Artifact {
    pub(super) fn import(trial: &Trial, tree: &Path) -> Result<Self> {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        fs::create_dir(&dir)?;
        // Local sources must be inside the project.
        let mut copy = Command::new("cp");
        copy.arg("-RP").arg(tree.join(".")).arg(dir.join("files"));
        process::run(trial, "cp", copy, &dir.join("cp.log"), COPY_TIMEOUT)?;
        let project = Project::write_import(&dir, "bench")?;
        let builder = Machine::new(trial, &bst, "builder", &Remotes::none())?;
        builder.build(&project, "src.bst")?;
        // Loading the element would import the files into the local cache, and a pull would then
        // download nothing. So the artifact is addressed by name, and the files are deleted.
        let name = format!("bench/src/{}", builder.key(&project, "src.bst")?);
        fs::remove_dir_all(dir.join("files"))?;
        Ok(Self {
            project,
            name,
            builder,
            puller: Machine::new(trial, &bst, "puller", &Remotes::none())?,
        })
    }

    pub(super) fn push(&self, server: &Server) -> Result<Figure> {
        self.builder.point_at(&remotes(server)?)?;
        let stopwatch = Stopwatch::start(server)?;
        let words = ["artifact", "push", &self.name];
        let queues = self.builder.bst(&self.project, &words)?;
        let (value, cpu) = stopwatch.stop()?;
        queues.insist("Push", 1, 0)?;
        Ok(Figure { value, cpu })
    }

    pub(super) fn pull(&self, server: &Server) -> Result<Figure> {
        self.puller.point_at(&remotes(server)?)?;
        let stopwatch = Stopwatch::start(server)?;
        let words = ["artifact", "pull", &self.name];
        let pulled = self.puller.bst(&self.project, &words);
        let times = stopwatch.stop();
        let downloaded = self.puller.cached_bytes();
        // Also after a failure, so that the next pull starts empty.
        let emptied = self.puller.forget();
        pulled.and(emptied)?;
        let (downloaded, built) = (downloaded?, self.builder.cached_bytes()?);
        // The builder also has a few directory messages that are not part of the artifact.
        ensure!(
            downloaded >= built / 10 * 9,
            "it downloaded {downloaded} of {built} bytes"
        );
        let (value, cpu) = times?;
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
    let refs = server.refs.as_ref().context("it does not store refs")?;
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
