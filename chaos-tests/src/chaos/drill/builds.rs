//! Real builds during a fault: `bst build` with the configuration that Weir prints.

use std::{
    collections::BTreeMap,
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use crate::{
    harness::fleet::Fleet,
    workloads::buildstream::{BuildStream, Machine, Project, Release, Remotes, SourceKind},
};

/// Timeout of `weir client-config`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of builds during one fault.
const MAX_BUILDS: u64 = 2;

/// Simulated developers, who start with empty caches and build new elements.
pub(super) struct Developers {
    bst: BuildStream,
    /// The output of `weir client-config` before the fault, by node.
    configs: BTreeMap<usize, String>,
    /// One project for each remaining build, written in advance so that builds start immediately.
    projects: Vec<Project>,
}

impl Developers {
    /// Gets the configuration for each node, and pushes the element that all projects share.
    pub(super) fn prepare(fleet: &Fleet, bst: BuildStream) -> Result<Developers> {
        let mut configs = BTreeMap::new();
        for number in fleet.members() {
            let config = fleet.weir(number, &["client-config", "--push"], COMMAND_TIMEOUT)?;
            ensure!(config.contains("push: true"), "no push in {config}");
            configs.insert(number, config);
        }
        let trial = fleet.trial();
        let project = |variant| {
            let dir = trial.dir().join(format!("project-{variant}"));
            let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 1)?;
            project.change_to(variant)?;
            Ok(project)
        };
        let developers = Developers {
            bst,
            configs,
            projects: (0..MAX_BUILDS).map(project).collect::<Result<_>>()?,
        };
        let machine = developers.machine(fleet, "before", 0)?;
        let _inside = fleet.enter()?;
        let queues = machine.build(&developers.projects[0], "base.bst")?;
        queues.ensure_counts("Push", 1, 0)?;
        Ok(developers)
    }

    /// Returns `true` if this node has a configuration, which means that it existed before the
    /// fault.
    pub(super) fn has_config_for(&self, number: usize) -> bool {
        self.configs.contains_key(&number)
    }

    /// Starts a build through a node. It pulls one element if it can, and builds and pushes two.
    /// The result is an error unless `bst` exits with 0.
    pub(super) fn build(&mut self, fleet: &Fleet, number: usize) -> Result<JoinHandle<Result<()>>> {
        let name = format!("through-{}", fleet.node(number).name);
        let machine = self.machine(fleet, &name, number)?;
        let project = self.projects.pop().context("no project is left")?;
        let _inside = fleet.enter()?;
        let build = move || machine.build(&project, "app.bst").map(drop);
        Ok(thread::Builder::new().name(name).spawn(build)?)
    }

    fn machine(&self, fleet: &Fleet, name: &str, number: usize) -> Result<Machine> {
        let machine = Machine::new(fleet.trial(), &self.bst, name, &Remotes::none())?;
        machine.paste(self.configs.get(&number).context("unknown node")?)?;
        Ok(machine)
    }
}
