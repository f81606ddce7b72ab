//! The release that real BuildStream builds, pushes and pulls.

use std::{cell::Cell, path::Path};

use anyhow::{Result, ensure};

use super::Operator;
use crate::{
    Trial,
    chaos::histories::releases::Release,
    checkers::tree::Entry,
    harness::fleet::Node,
    workloads::buildstream::{self, BuildStream, Deps, Machine, Project, Remotes},
};

pub(in crate::chaos) struct Builder {
    trial: Trial,
    bst: BuildStream,
    project: Project,
    element: String,
    /// The build machine. It keeps its cache, so every push sends the same bytes.
    machine: Machine,
    pulls: Cell<usize>,
}

impl Operator {
    pub(super) fn builder(&self) -> Result<&Builder> {
        if let Some(builder) = self.builder.get() {
            return Ok(builder);
        }
        let builder = Builder::build(self.fleet.trial())?;
        Ok(self.builder.get_or_init(|| builder))
    }
}

impl Builder {
    pub(in crate::chaos) fn build(trial: &Trial) -> Result<Builder> {
        let bst = BuildStream::install(trial, buildstream::Release::Two)?;
        let file = Release::BUILT.own_file();
        let images = [(file.to_string(), file.bytes().to_vec())];
        let project = Project::write_images(&trial.dir().join("project"), &images)?;
        let machine = Machine::new(trial, &bst, "builder", &Remotes::default())?;
        let element = format!("{file}.bst");
        machine.build(&project, &element)?;
        Ok(Builder {
            trial: trial.clone(),
            bst,
            project,
            element,
            machine,
            pulls: Cell::new(0),
        })
    }

    pub(in crate::chaos) fn push(&self, node: &Node) -> Result<()> {
        self.machine.point_at(&Remotes::artifacts(&node.client))?;
        let queues = self
            .machine
            .bst(&self.project, &["artifact", "push", &self.element])?;
        queues.ensure_none_failed("Push")
    }

    /// Pulls the element into an empty cache, and verifies the checkout.
    pub(in crate::chaos) fn pull(&self, node: &Node) -> Result<()> {
        let name = format!("reader-{}", self.pulls.replace(self.pulls.get() + 1));
        let reader = Machine::new(
            &self.trial,
            &self.bst,
            &name,
            &Remotes::artifacts(&node.client),
        )?;
        reader.pull(&self.project, &self.element, Deps::None)?;
        let file = Release::BUILT.own_file();
        let tree = reader.checkout(&self.project, &self.element)?;
        let entry = tree.get(Path::new(&file.to_string()));
        let is_intact = matches!(entry, Some(Entry::File { bytes, .. }) if *bytes == file.bytes());
        ensure!(is_intact, "the checkout does not have the bytes of {file}");
        Ok(())
    }
}
