//! The table that compares Weir with its peers. The deployments run one at a time, in rotation.

use std::collections::HashMap;

use anyhow::{Context, Result};
use clap::ValueEnum;

use self::Deployment::{BazelRemote, Buildbarn, BuildbarnPair, Casd, Weir, Weir3};
use super::{
    Bench,
    buildstream::{Artifact, PULL, PUSH},
    lines::Line,
    load::{self, Figure},
    peers::Peer,
    servers::Server,
};
use crate::common::table::{Table, median, number};

#[derive(Clone, Copy, PartialEq, Eq, Hash, ValueEnum)]
pub(super) enum Deployment {
    Weir,
    Buildbarn,
    BazelRemote,
    Casd,
    Weir3,
    BuildbarnPair,
}

/// Each of Weir's deployments, its peers, and the heading of their ratio.
const GROUPS: [(Deployment, &[Deployment], &str); 2] = [
    (Weir, &[Buildbarn, BazelRemote, Casd], "Weir ÷ best peer"),
    (Weir3, &[BuildbarnPair], "Weir ÷ pair"),
];

impl Deployment {
    pub(super) fn heading(self) -> &'static str {
        match self {
            Weir => "Weir, 1 node",
            Buildbarn => "Buildbarn",
            BazelRemote => "bazel-remote",
            Casd => "buildbox-casd",
            Weir3 => "Weir, 3 nodes",
            BuildbarnPair => "Buildbarn, mirrored pair",
        }
    }

    /// Starts the deployment, or returns `None` for a peer whose program was not given.
    /// bazel-remote uses compression only for real files.
    pub(super) fn start(self, bench: &Bench<'_>, has_real_files: bool) -> Option<Result<Server>> {
        let (arguments, peer) = (bench.arguments, || Peer::like(bench.weir));
        Some(match self {
            Weir => bench.weir.start(1),
            Weir3 => bench.weir.start(3),
            Buildbarn | BuildbarnPair => {
                let storage = arguments.buildbarn.as_ref()?;
                let asset = arguments.buildbarn_asset.as_deref();
                peer().and_then(|peer| peer.buildbarn(storage, asset, self == BuildbarnPair))
            }
            BazelRemote => {
                let program = arguments.bazel_remote.as_ref()?;
                peer().and_then(|peer| peer.bazel_remote(program, has_real_files))
            }
            Casd => {
                let program = arguments.casd.as_ref()?;
                peer().and_then(|peer| peer.casd(program))
            }
        })
    }
}

/// The figures of all rounds, by deployment and name of the line.
#[derive(Default)]
pub(super) struct Comparison(HashMap<(Deployment, String), Vec<Figure>>);

impl Comparison {
    pub(super) fn measure(
        bench: &Bench<'_>,
        deployments: &[Deployment],
        lines: &[Line],
        artifact: Option<&Artifact>,
    ) -> Self {
        let mut comparison = Self::default();
        if lines.is_empty() && artifact.is_none() {
            return comparison;
        }
        for round in 0..bench.arguments.rounds.get() {
            // Each round starts with a different deployment.
            let rotation = deployments.iter().cycle().skip(round);
            for &deployment in rotation.take(deployments.len()) {
                let step_name = format!("round {}, {}", round + 1, deployment.heading());
                let Some(started) = deployment.start(bench, false) else {
                    continue;
                };
                let Some(server) = bench.report(&step_name, started) else {
                    continue;
                };
                let mut record = |name: String, measured: Result<Figure>| {
                    let what = format!("{step_name}: {name}");
                    if let Some(figure) = bench.report(&what, measured) {
                        bench.weir.trial.step(format!("{what}: {}", cell(figure)));
                        let figures = comparison.0.entry((deployment, name)).or_default();
                        figures.push(figure);
                    }
                };
                for &line in lines {
                    if server.refs.is_some() || !line.uses_refs() {
                        record(line.to_string(), load::run(line, &server));
                    }
                }
                if let Some(artifact) = artifact.filter(|_| server.refs.is_some()) {
                    record(PUSH.into(), artifact.push(&server));
                    record(PULL.into(), artifact.pull(&server));
                }
            }
        }
        comparison
    }

    pub(super) fn median(&self, deployment: Deployment, name: &str) -> Option<Figure> {
        let figures = self.0.get(&(deployment, name.into()))?;
        Some(Figure {
            value: median(figures.iter().map(|figure| figure.value))?,
            cpu: median(figures.iter().map(|figure| figure.cpu))?,
        })
    }

    /// Returns the table, without the rows and columns that have no figure.
    pub(super) fn table(&self, lines: &[Line]) -> Table {
        let unit = |line: &Line| line.mebibytes().map_or("requests/s", |_| "MiB/s");
        let rates = lines.iter().map(|line| (line.to_string(), unit(line)));
        let mut names = Vec::from_iter(rates.chain([PUSH, PULL].map(|name| (name.into(), "s"))));
        names.retain(|(name, _)| self.0.keys().any(|(_, measured)| measured == name));
        let has_run = |deployment: &Deployment| self.0.keys().any(|(it, _)| it == deployment);
        let row = |(name, unit): &(String, &str)| (format!("{name}, {unit}"), Vec::new());
        let mut table = Table {
            columns: Vec::new(),
            rows: names.iter().map(row).collect(),
        };
        let mut column = |heading, cell: &dyn Fn(&str) -> String| {
            table.columns.push(heading);
            for ((name, _), (_, cells)) in names.iter().zip(&mut table.rows) {
                cells.push(cell(name));
            }
        };
        for (weir, peers, ratio) in GROUPS {
            for deployment in [&[weir], peers].concat().into_iter().filter(has_run) {
                column(deployment.heading(), &|name| {
                    let figure = self.median(deployment, name);
                    figure.map_or_else(|| number(None), cell)
                });
            }
            if has_run(&weir) && peers.iter().any(has_run) {
                column(ratio, &|name| number(self.speed_ratio(weir, peers, name)));
            }
        }
        table
    }

    /// Returns Weir's speed divided by that of the fastest peer.
    fn speed_ratio(&self, weir: Deployment, peers: &[Deployment], name: &str) -> Option<f64> {
        let speed = |deployment: &Deployment| {
            let value = self.median(*deployment, name)?.value;
            let is_time = [PUSH, PULL].contains(&name);
            Some(if is_time { value.recip() } else { value })
        };
        Some(speed(&weir)? / peers.iter().filter_map(speed).reduce(f64::max)?)
    }
}

/// Imports the tree, if one was given and a BuildStream line is selected.
pub(super) fn artifact(bench: &Bench<'_>) -> Option<Artifact> {
    let is_selected = bench.selects(PUSH) || bench.selects(PULL);
    let tree = bench.arguments.tree.as_ref().filter(|_| is_selected)?;
    let imported = Artifact::import(bench.weir.trial, tree);
    let imported = imported.with_context(|| format!("cannot import {}", tree.display()));
    bench.report("BuildStream", imported)
}

fn cell(figure: Figure) -> String {
    format!("{} ({})", number(figure.value), number(figure.cpu))
}
