//! `chaos drill`: runs real builds through partial failures, and prints a table of their impact.

use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use clap::{Args, ValueEnum};

use super::{conclude, print_line, smoke, workers::repeat_while_inconclusive};
use crate::{
    chaos::{
        drill::{
            self, Case, DRILLS, Outcome, SIZES, Table, Volumes,
            routes::{self, Client, Event, Plan},
        },
        run::Verdict,
    },
    faults::rig,
    harness::routes::Route,
    workloads::builds,
};

#[derive(Args)]
pub(super) struct DrillArgs {
    /// Run the whole matrix: every fault on 2, 3 and 5 nodes, with equal and unequal volumes.
    #[arg(long)]
    all: bool,
    /// Run only these faults, separated by commas.
    #[arg(long, value_delimiter = ',', value_name = "FAULTS")]
    only: Vec<String>,
    /// Run the part of the matrix with these numbers of nodes.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u8).range(2..=7))]
    nodes: Vec<u8>,
    /// Run the part of the matrix with these volumes.
    #[arg(long)]
    volumes: Option<Volumes>,
    /// Seed that selects the victims and the order of snapshots and restarts.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Instead, measure failover through these routes; without a value, through all.
    #[arg(long, value_delimiter = ',', num_args = 0..,
          conflicts_with_all = ["all", "only", "nodes", "volumes", "seed"])]
    routes: Option<Vec<Route>>,
    /// With --routes: only these events.
    #[arg(long, value_delimiter = ',', requires = "routes")]
    events: Vec<Event>,
    /// With --routes: only these build tools.
    #[arg(long, value_delimiter = ',', requires = "routes")]
    clients: Vec<Client>,
}

/// Runs the cases sequentially. Returns `true` if all passed.
pub(super) fn run(args: &DrillArgs) -> Result<bool> {
    let cases = args.cases()?;
    let plans = args.plans();
    rig::available().map_err(|reason| anyhow!("drills need networks and volumes: {reason}"))?;
    builds::available()?;
    smoke::prepare()?;
    let start = Instant::now();
    let verdicts: Vec<Verdict> = if args.routes.is_some() {
        let run = |plan| routes::run(plan, |outcome| print_line(outcome));
        let outcomes: Vec<_> = plans.iter().flat_map(run).collect();
        print_line(format!("\n{}", routes::Table(&outcomes)));
        let verdict = |outcome: &routes::Outcome| {
            // These cases have no time limits that contention widens.
            if outcome.has_passed() {
                Verdict::Passed
            } else {
                Verdict::Failed
            }
        };
        outcomes.iter().map(verdict).collect()
    } else {
        let outcomes = cases.into_iter().map(|case| {
            repeat_while_inconclusive(drill::run(case), Outcome::verdict, |last| {
                print_line(format!("repeating: {last}"));
                drill::run(case)
            })
        });
        let outcomes: Vec<Outcome> = outcomes.inspect(|outcome| print_line(outcome)).collect();
        print_line(format!("\n{}", Table(&outcomes)));
        outcomes.iter().map(Outcome::verdict).collect()
    };
    let count = |verdict| verdicts.iter().filter(|found| **found == verdict).count() as u64;
    let passed = count(Verdict::Passed);
    let all = verdicts.len();
    let seconds = start.elapsed().as_secs();
    print_line(format!("{passed} of {all} cases passed in {seconds} s"));
    conclude(count(Verdict::Failed), count(Verdict::Inconclusive))
}

/// Returns the selected values in declaration order, or all values if none was selected.
fn chosen<T: ValueEnum + PartialEq>(values: &[T]) -> Vec<T> {
    let all = T::value_variants().iter();
    let chosen = all.filter(|one| values.is_empty() || values.contains(one));
    chosen.cloned().collect()
}

impl DrillArgs {
    fn plans(&self) -> Vec<Plan> {
        let mut plans = Vec::new();
        for route in self.routes.as_deref().map(chosen).unwrap_or_default() {
            for client in chosen(&self.clients) {
                plans.extend(Plan::for_events(route, client, &chosen(&self.events)));
            }
        }
        plans
    }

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
