//! A release that real BuildStream has built, pushed and pinned, for tests that then inject faults.

use std::{cell::Cell, fs};

use anyhow::{Result, ensure};

use crate::{
    checkers::tree::{self, Tree},
    harness::{fleet::Fleet, support::run_weir},
    workloads::buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
};

const ELEMENT: &str = "app.bst";

pub struct PinnedRelease {
    bst: BuildStream,
    project: Project,
    files: Tree,
    pulls: Cell<usize>,
}

impl PinnedRelease {
    /// Builds three elements, and pushes and pins them through the first node.
    pub fn push(fleet: &Fleet) -> Result<Self> {
        Self::push_from(fleet, SourceKind::Local)
    }

    /// Like [`push`](Self::push). A reader has local sources in its cache already, so only
    /// [`SourceKind::Archive`] makes it download their files.
    pub fn push_from(fleet: &Fleet, sources: SourceKind) -> Result<Self> {
        let trial = fleet.trial();
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, sources, 4_300)?;
        let remotes = Remotes::artifacts(&fleet.node(0).client);
        let builder = Machine::new(trial, &bst, "builder", &remotes)?;
        if sources == SourceKind::Archive {
            builder.source_track(&project, "src.bst")?;
        }
        builder
            .build(&project, ELEMENT)?
            .ensure_counts("Push", 3, 0)?;
        let keys = trial.dir().join("keys");
        fs::write(&keys, builder.keys(&project, ELEMENT)?.join("\n"))?;
        let output = run_weir(
            fleet,
            0,
            &["ref", "pin", "--keys", &keys.display().to_string()],
        )?;
        ensure!(output.contains("3 refs are pinned"), "{output}");
        Ok(Self {
            files: builder.checkout(&project, ELEMENT)?,
            bst,
            project,
            pulls: Cell::new(0),
        })
    }

    /// Fails unless the release is still pinned, and a machine with an empty cache pulls it intact.
    pub fn pull(&self, fleet: &Fleet, node: usize) -> Result<()> {
        let name = format!("reader-{}", self.pulls.replace(self.pulls.get() + 1));
        let remotes = Remotes::artifacts(&fleet.node(node).client);
        let reader = Machine::new(fleet.trial(), &self.bst, &name, &remotes)?;
        reader.pull(&self.project, ELEMENT, Deps::All)?;
        tree::same(&self.files, &reader.checkout(&self.project, ELEMENT)?)?;
        let pinned = run_weir(fleet, node, &["ref", "list", "--pinned", "--project", "*"])?;
        ensure!(pinned.lines().any(|line| line == "3 refs"), "{pinned}");
        Ok(())
    }
}
