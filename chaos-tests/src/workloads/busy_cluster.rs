//! A cluster under real builds and a light load, for tests that add, remove or upgrade nodes.
//!
//! No build may fail, and at the end every node must serve every acknowledged write.
//!
//! A seed determines the random choices. Set `WEIR_SEED=n` to repeat a run.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::{
    Trial,
    checkers::{invariants::acknowledged, tree},
    harness::{
        fleet::{self, Fleet},
        random,
    },
    workloads::{
        builds::{BuildResults, Builds},
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
        load::{self, Artifacts, Load},
        node_gate::Gate,
    },
};

/// Timeout for pushing a build and pulling it again, which normally takes a few seconds.
pub const BUILD_LIMIT: Duration = Duration::from_secs(120);

/// Size of the background load: the number of artifacts, and pushes and pulls per second.
const ARTIFACTS: u32 = 20;
const PER_SECOND: f64 = 2.0;

/// A cluster with running clients.
pub struct BusyCluster {
    trial: Trial,
    bst: BuildStream,
    pub fleet: Fleet,
    pub gate: Arc<Gate>,
    pub builds: Builds,
    load: Load,
    rng: SmallRng,
}

impl BusyCluster {
    /// Starts three nodes, a build loop and a light load, and waits until both have pushed.
    pub fn start(trial: &Trial) -> Result<BusyCluster> {
        BusyCluster::start_with(trial, fleet::Options::plain())
    }

    /// Like [`Self::start`], with these options for the fleet.
    pub fn start_with(trial: &Trial, options: fleet::Options) -> Result<BusyCluster> {
        let seed = random::seed(trial);
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, seed)?;
        let fleet = Fleet::on_loopback(trial, options)?;
        let gate = Gate::new(fleet.urls());
        let artifacts = Artifacts {
            keys: ARTIFACTS,
            pulls: 50,
        };
        let light = load::Options {
            clients: 1,
            per_second: PER_SECOND,
            ..load::Options::new(fleet.clients(), seed)
        };
        let cluster = BusyCluster {
            trial: trial.clone(),
            builds: Builds::start(trial, &bst, project, gate.clone(), false)?,
            load: Load::start(artifacts, light)?,
            bst,
            fleet,
            gate,
            rng: SmallRng::seed_from_u64(seed),
        };
        cluster.builds.more(1, BUILD_LIMIT)?;
        cluster.load.reach_pushes(5, BUILD_LIMIT)?;
        Ok(cluster)
    }

    /// Returns a random one of these nodes, determined by the seed.
    pub fn pick(&mut self, nodes: &[usize]) -> usize {
        nodes[self.rng.random_range(0..nodes.len())]
    }

    /// Returns the URL of a node's client port.
    #[must_use]
    pub fn client(&self, number: usize) -> String {
        self.fleet.node(number).client.clone()
    }

    /// Kills a node and erases its volume, once no build uses it.
    pub fn lose(&mut self, number: usize) -> Result<()> {
        self.gate.close(&self.client(number), BUILD_LIMIT)?;
        self.fleet.kill(number);
        self.fleet.erase(number)
    }

    /// Removes a dead node, and waits until the others have repaired its blobs.
    pub fn heal_without(&mut self, number: usize) -> Result<()> {
        self.fleet.remove_dead(number)?;
        self.fleet.wait_settled()
    }

    /// Adds a node, and lets builds use it.
    pub fn add(&mut self, zone: &str) -> Result<()> {
        let number = self.fleet.add(zone)?;
        self.gate.open(&self.client(number));
        Ok(())
    }

    /// Drains and removes a node.
    pub fn leave(&mut self, number: usize) -> Result<()> {
        self.fleet.drain(number)?;
        self.gate.close(&self.client(number), BUILD_LIMIT)?;
        self.fleet.remove(number)?;
        self.fleet.kill(number);
        Ok(())
    }

    /// Stops the clients, and checks that every node serves everything that they wrote.
    pub fn finish(self) -> Result<()> {
        let BusyCluster {
            trial,
            bst,
            mut fleet,
            builds,
            load,
            ..
        } = self;
        // On a fast machine, the test can finish before the load has pushed much.
        load.reach_pushes(10, BUILD_LIMIT)?;
        trial.step("stopping builds and load");
        let (project, built) = builds.finish()?;
        let pushed = load.finish()?;
        let pushes = pushed.ledger.refs();
        trial.step(format!(
            "{} builds and {pushes} pushes acknowledged, {} pulls missed; reading everything from every node",
            built.trees.len(),
            built.missed
        ));
        fleet.wait_settled()?;
        for number in fleet.members() {
            let node = fleet.node(number);
            acknowledged::check(&pushed, &node.client)?;
            pull_all(&trial, &bst, &project, &built, &node.name, &node.client)?;
        }
        Ok(())
    }
}

/// Pulls every variant that was built, and compares the first and the last byte for byte.
fn pull_all(
    trial: &Trial,
    bst: &BuildStream,
    project: &Project,
    done: &BuildResults,
    name: &str,
    url: &str,
) -> Result<()> {
    let name = format!("last-{name}");
    let machine = Machine::new(trial, bst, &name, &Remotes::artifacts(url))?;
    for (variant, expected) in done.trees.iter().enumerate() {
        project.change_to(variant as u64)?;
        machine.pull(project, "app.bst", Deps::None)?;
        let last = variant + 1 == done.trees.len();
        if variant == 0 || last {
            tree::same(expected, &machine.checkout(project, "app.bst")?)?;
        }
    }
    Ok(())
}
