//! The table that compares Weir with its peers. The deployments run one at a time, in rotation.

use std::collections::HashMap;

use anyhow::Result;
use clap::ValueEnum;

use self::Deployment::{BazelRemote, Buildbarn, BuildbarnPair, Casd, Proxy, Weir, Weir3};
use super::{
    Bench,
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
    /// One node, and `weir proxy` beside each client; only for the table `system`
    Proxy,
}

/// Each of Weir's deployments, its peers, and the heading of their ratio.
pub(super) const GROUPS: [(Deployment, &[Deployment], &str); 2] = [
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
            Proxy => "Through `weir proxy`",
            BuildbarnPair => "Buildbarn, mirrored pair",
        }
    }

    /// Starts the deployment, or returns `None` for a peer whose program was not given.
    pub(super) fn start(self, bench: &Bench<'_>) -> Option<Result<Server>> {
        let arguments = bench.arguments;
        let peer = || Peer::like(bench.weir);
        Some(match self {
            Weir | Proxy => bench.weir.start(1),
            Weir3 => bench.weir.start(3),
            Buildbarn | BuildbarnPair => {
                let storage = arguments.buildbarn.as_ref()?;
                let asset = arguments.buildbarn_asset.as_deref();
                peer().and_then(|peer| peer.buildbarn(storage, asset, self == BuildbarnPair))
            }
            BazelRemote => {
                let program = arguments.bazel_remote.as_ref()?;
                peer().and_then(|peer| peer.bazel_remote(program))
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
    pub(super) fn measure(bench: &Bench<'_>, deployments: &[Deployment], lines: &[Line]) -> Self {
        let mut comparison = Self::default();
        for (step, deployment) in bench.rotation(deployments).filter(|_| !lines.is_empty()) {
            let started = deployment.start(bench);
            let Some(server) = started.and_then(|result| bench.report(&step, result)) else {
                continue;
            };
            for &line in lines {
                let what = format!("{step}: {line}");
                if (server.refs.is_some() || !line.uses_refs())
                    && let Some(figure) = bench.report(&what, load::run(line, &server))
                {
                    bench.weir.trial.step(format!("{what}: {}", cell(figure)));
                    let figures = comparison.0.entry((deployment, line.to_string()));
                    figures.or_default().push(figure);
                }
            }
        }
        comparison
    }

    fn median(&self, deployment: Deployment, name: &str) -> Option<Figure> {
        let figures = self.0.get(&(deployment, name.into()))?;
        Some(Figure {
            value: median(figures.iter().map(|figure| figure.value))?,
            cpu: median(figures.iter().map(|figure| figure.cpu))?,
        })
    }

    /// Returns the table, without the columns that have no figure.
    pub(super) fn table(&self, lines: &[Line]) -> Table {
        let row = |line: &Line| {
            let unit = line.mebibytes().map_or("requests/s", |_| "MiB/s");
            (format!("{line}, {unit}"), Vec::new())
        };
        let mut table = Table {
            columns: Vec::new(),
            rows: lines.iter().map(row).collect(),
        };
        let median = |deployment, row: &str| self.median(deployment, row.rsplit_once(", ")?.0);
        for (weir, peers, ratio) in GROUPS {
            for deployment in [&[weir], peers].concat() {
                table.add_column(deployment.heading(), |row| {
                    median(deployment, row).map(cell)
                });
            }
            table.add_column(ratio, |row| {
                let rate = |deployment: &Deployment| Some(median(*deployment, row)?.value);
                let best = peers.iter().filter_map(rate).reduce(f64::max)?;
                Some(number(rate(&weir)? / best))
            });
        }
        table
    }
}

fn cell(figure: Figure) -> String {
    format!("{} ({})", number(figure.value), number(figure.cpu))
}
