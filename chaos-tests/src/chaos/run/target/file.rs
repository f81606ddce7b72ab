//! The target file: a cluster's addresses, and the commands that inject and heal faults.

use std::{fs::File, ops::RangeInclusive, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use rand::{SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use serde::Deserialize;
use weir_core::text_file;

use crate::chaos::scenario::Reads;

/// Maximum size of a target file, far above what any list of nodes and faults needs.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Maximum of every duration in the file: one day.
const MAX_SECONDS: f64 = 86_400.0;

/// Allowed write limits. The probe takes over two hours to reach the largest, which is within the
/// default lease.
const WRITE_LIMIT_MIB: RangeInclusive<u64> = 1..=2048;

/// Maximum number of rounds, because each fault has a row in the report and in the timeline.
const MAX_ROUNDS: usize = 10_000;

/// Number of random faults in a run with a scenario, unless the file sets `rounds`.
const SCENARIO_ROUNDS: usize = 4;

/// An existing cluster, as its file describes it.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// The address that builds use: a load balancer, or a name with several addresses.
    pub(super) route: Option<String>,
    /// Shell command that succeeds while the cluster is healthy.
    pub(super) healthy: Option<String>,
    /// Parent of the run's instance.
    #[serde(default = "default_instance")]
    pub(super) instance: String,
    #[serde(default = "default_write_limit_mib")]
    pub(super) write_limit_mib: u64,
    /// Longest outage that does not fail the run.
    pub(super) max_outage_seconds: Option<f64>,
    /// The cluster's `refs.reads`.
    #[serde(default)]
    pub(super) reads: Reads,
    /// Number of faults to choose at random.
    rounds: Option<usize>,
    /// Time within which the cluster has to be healthy again.
    #[serde(default = "default_settle_seconds")]
    settle_seconds: f64,
    #[serde(default = "default_command_seconds")]
    command_seconds: f64,
    #[serde(default, rename = "node")]
    pub(super) nodes: Vec<Node>,
    #[serde(default, rename = "fault")]
    pub(super) faults: Vec<Fault>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Node {
    /// URL of the node's client port.
    pub(super) client: String,
    /// URL of the node's admin port, if it is reachable from this machine.
    pub(super) admin: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Fault {
    pub(super) name: String,
    /// Shell command that injects the fault.
    pub(super) inject: String,
    /// Shell command that heals the fault.
    pub(super) heal: String,
    #[serde(default = "default_hold_seconds")]
    pub(super) hold_seconds: f64,
}

fn default_instance() -> String {
    "rehearsal".into()
}

fn default_write_limit_mib() -> u64 {
    256
}

fn default_settle_seconds() -> f64 {
    120.0
}

fn default_command_seconds() -> f64 {
    600.0
}

fn default_hold_seconds() -> f64 {
    5.0
}

impl Target {
    /// Reads and checks a target file.
    pub fn load(file: &Path) -> Result<Target> {
        let name = file.display();
        let text = read(file).with_context(|| format!("cannot read {name}"))?;
        Target::parse(&text).with_context(|| format!("{name} is not a valid target file"))
    }

    /// Returns every shell command in the file.
    pub fn commands(&self) -> impl Iterator<Item = &str> {
        let faults = self
            .faults
            .iter()
            .flat_map(|fault| [&fault.inject, &fault.heal]);
        self.healthy.iter().chain(faults).map(String::as_str)
    }

    pub(super) fn settle_timeout(&self) -> Duration {
        Duration::from_secs_f64(self.settle_seconds)
    }

    pub(super) fn command_timeout(&self) -> Duration {
        Duration::from_secs_f64(self.command_seconds)
    }

    /// Returns the faults of a run. They are chosen at random from the seed if the run has a number
    /// of rounds. Otherwise each fault runs once.
    pub(super) fn schedule(&self, seed: u64, has_scenario: bool) -> Vec<&Fault> {
        let Some(rounds) = self.rounds.or(has_scenario.then_some(SCENARIO_ROUNDS)) else {
            return self.faults.iter().collect();
        };
        let mut rng = SmallRng::seed_from_u64(seed);
        let draws = (0..rounds).filter_map(|_| self.faults.choose(&mut rng));
        draws.collect()
    }

    pub fn parse(text: &str) -> Result<Target> {
        let target: Target = toml::from_str(text)?;
        target.check()?;
        Ok(target)
    }

    fn check(&self) -> Result<()> {
        ensure!(
            self.route.is_some() || !self.nodes.is_empty(),
            "it has neither a route nor a [[node]]"
        );
        // A route responds while a node is still down, so the next fault could take down a second
        // node.
        ensure!(
            self.faults.is_empty() || self.healthy.is_some() || !self.nodes.is_empty(),
            "a route does not show whether a node is back after a fault: add a `healthy` command, \
             or a [[node]] for each node"
        );
        ensure!(
            self.healthy
                .as_ref()
                .is_none_or(|command| !command.trim().is_empty()),
            "the `healthy` command is empty"
        );
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let is_segment = |segment: &str| !segment.is_empty() && segment.chars().all(is_plain);
        ensure!(
            self.instance.split('/').all(is_segment),
            "instance is {:?}; expected a name such as \"rehearsal\" or \"team/rehearsal\"",
            self.instance
        );
        ensure!(
            WRITE_LIMIT_MIB.contains(&self.write_limit_mib),
            "write_limit_mib is {}; expected {} to {}",
            self.write_limit_mib,
            WRITE_LIMIT_MIB.start(),
            WRITE_LIMIT_MIB.end()
        );
        let rounds = self.rounds.unwrap_or(self.faults.len());
        ensure!(
            rounds <= MAX_ROUNDS,
            "it has {rounds} rounds; the limit is {MAX_ROUNDS}"
        );
        check_seconds("settle_seconds", self.settle_seconds, 0.0)?;
        check_seconds("command_seconds", self.command_seconds, 1.0)?;
        if let Some(seconds) = self.max_outage_seconds {
            check_seconds("max_outage_seconds", seconds, 0.0)?;
        }
        for fault in &self.faults {
            let checked = check_seconds("hold_seconds", fault.hold_seconds, 0.0);
            checked.with_context(|| format!("in the fault {:?}", fault.name))?;
        }
        Ok(())
    }
}

fn read(file: &Path) -> Result<String> {
    let text = text_file::read_from(File::open(file)?, MAX_FILE_BYTES)?;
    // In a multi-line command, the shell would treat each CR as part of a word.
    Ok(text.replace("\r\n", "\n"))
}

fn check_seconds(key: &str, seconds: f64, min: f64) -> Result<()> {
    ensure!(
        (min..=MAX_SECONDS).contains(&seconds),
        "{key} is {seconds}; expected {min} to {MAX_SECONDS}"
    );
    Ok(())
}
