//! A directory that a real BuildStream imports as one artifact, pushes, and pulls into an empty
//! cache.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::process,
    workloads::buildstream::{BuildStream, Machine, Project, Release, Remotes},
};

const COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// An artifact in the cache of the machine that built it.
pub(crate) struct ImportedTree {
    project: Project,
    name: String,
    builder: Machine,
    puller: Machine,
}

impl ImportedTree {
    /// Builds the artifact from `tree`. The name `project` must be unique within the trial.
    pub(crate) fn new(trial: &Trial, project: &str, tree: &Path) -> Result<Self> {
        let bst = BuildStream::install(trial, Release::Two)?;
        let machine = |role| {
            let name = format!("{project}-{role}");
            Machine::new(trial, &bst, &name, &Remotes::none())
        };
        let builder = machine("builder")?;
        let puller = machine("puller")?;
        let dir = trial.dir().join(format!("{project}-project"));
        fs::create_dir(&dir)?;
        // Local sources must be inside the project.
        let mut copy = Command::new("cp");
        copy.arg("-RP").arg(tree.join(".")).arg(dir.join("files"));
        process::run(trial, "cp", copy, &dir.join("cp.log"), COPY_TIMEOUT)?;
        let written = Project::write_import(&dir, project)?;
        builder.build(&written, "src.bst")?;
        // Loading the element would import the files into the local cache, and a pull would then
        // download nothing. So the artifact is addressed by name, and the files are deleted.
        let name = format!("{project}/src/{}", builder.key(&written, "src.bst")?);
        fs::remove_dir_all(dir.join("files"))?;
        Ok(Self {
            project: written,
            name,
            builder,
            puller,
        })
    }

    /// Returns the total size of the artifact's distinct blobs.
    pub(crate) fn bytes(&self) -> Result<u64> {
        self.builder.cached_bytes()
    }

    pub(crate) fn push(&self, remotes: &Remotes) -> Result<()> {
        self.builder.point_at(remotes)?;
        let words = ["artifact", "push", &self.name];
        let queues = self.builder.bst(&self.project, &words)?;
        queues.ensure_counts("Push", 1, 0)
    }

    /// Pulls the artifact, and calls `stop_clock` before checking and deleting the download.
    pub(crate) fn pull<T>(&self, remotes: &Remotes, stop_clock: impl FnOnce() -> T) -> Result<T> {
        self.puller.point_at(remotes)?;
        let words = ["artifact", "pull", &self.name];
        let pulled = self.puller.bst(&self.project, &words);
        let measured = stop_clock();
        let downloaded = self.puller.cached_bytes();
        // The cache is emptied even after a failure, so that the next pull starts from nothing.
        let emptied = self.puller.forget();
        pulled.and(emptied)?;
        let downloaded = downloaded?;
        let built = self.bytes()?;
        // The builder also has a few directory messages that are not part of the artifact.
        ensure!(
            downloaded >= built / 10 * 9,
            "BuildStream downloaded {downloaded} of {built} bytes"
        );
        Ok(measured)
    }
}
