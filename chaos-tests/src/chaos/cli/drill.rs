//! `chaos drill`: partial failures under real builds, with a table of their cost.

use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use clap::Args;

use super::{say, smoke};
use crate::{
    chaos::drill::{self, Case, DRILLS, Outcome, SIZES, Table, Volumes},
    faults::rig,
    workloads::builds,
};

#[derive(Args)]
pub(super) struct DrillArgs {
    /// Run the whole matrix: every fault on 2, 3 and 5 nodes, with equal and unequal volumes.
    #[arg(long)]
    all: bool,
    /// Only these faults, with commas between them.
    #[arg(long, value_delimiter = ',', value_name = "FAULTS")]
    only: Vec<String>,
    /// Run the part of the matrix with these numbers of nodes.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u8).range(2..=7))]
    nodes: Vec<u8>,
    /// Run the part of the matrix with these volumes.
    #[arg(long)]
    volumes: Option<Volumes>,
    /// Seed of the victims, and of the order of snapshots and starts.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// Runs the cases one after the other; `true` if all passed.
pub(super) fn run(args: &DrillArgs) -> Result<bool> {
    let cases = args.cases()?;
    rig::available().map_err(|why| anyhow!("drills need networks and volumes: {why}"))?;
    builds::available()?;
    smoke::prepare()?;
    let start = Instant::now();
    let outcomes = cases.into_iter().map(drill::run);
    let outcomes: Vec<Outcome> = outcomes.inspect(|outcome| say(outcome)).collect();
    let passed = outcomes.iter().filter(|one| one.has_passed()).count();
    let (all, seconds) = (outcomes.len(), start.elapsed().as_secs());
    say(format!("\n{}", Table(&outcomes)));
    say(format!("{passed} of {all} cases passed in {seconds} s"));
    Ok(passed == all)
}

impl DrillArgs {
    fn cases(&self) -> Result<Vec<Case>> {
        let names: Vec<_> = DRILLS.iter().map(|drill| drill.fault).collect();
        for name in &self.only {
            let is_known = names.contains(&name.as_str());
            ensure!(
                is_known,
                "no drill {name:?}; there are: {}",
                names.join(", ")
            );
        }
        let is_short = !self.all && self.nodes.is_empty() && self.volumes.is_none();
        let sizes = match &self.nodes[..] {
            [] => SIZES.to_vec(),
            some => some.iter().copied().map(usize::from).collect(),
        };
        let both = vec![Volumes::Equal, Volumes::Unequal];
        let volumes = self.volumes.map_or(both, |one| vec![one]);
        let mut cases = Vec::new();
        for drill in DRILLS {
            let is_named = self.only.iter().any(|name| name == drill.fault);
            if !is_named && !self.only.is_empty() {
                continue;
            }
            if is_short {
                let plain = is_named.then(|| drill.case(3, Volumes::Equal, self.seed));
                cases.extend(drill.short_case(self.seed).or(plain));
                continue;
            }
            for &nodes in &sizes {
                cases.extend(volumes.iter().map(|one| drill.case(nodes, *one, self.seed)));
            }
        }
        Ok(cases)
    }
}
