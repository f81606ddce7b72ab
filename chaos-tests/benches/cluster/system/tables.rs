//! The costs of all rounds, and the tables of their medians.

use std::fmt;

use weir_chaos_tests::workloads::operating_system::Cost;

use crate::{
    common::{
        MIB,
        table::{Table, median, number},
    },
    comparison::{Deployment, GROUPS},
};

/// The result of one round for one row.
#[derive(Clone, Copy)]
pub(super) enum Measured {
    Phase(Cost),
    /// The servers' background work after a push, and the size of their files after it.
    Rest {
        cpu_seconds: f64,
        disk_bytes: u64,
    },
    Command(Cost),
}

/// All results, in the order in which they were measured.
#[derive(Default)]
pub(crate) struct Costs(Vec<(Deployment, String, Measured)>);

impl Costs {
    pub(super) fn add(&mut self, deployment: Deployment, row: &str, measured: Measured) {
        self.0.push((deployment, row.to_owned(), measured));
    }

    /// Returns the table of BuildStream's phases.
    pub(crate) fn phases(&self) -> Table {
        let mut table = self.rows(|measured| !matches!(measured, Measured::Command(_)));
        for (weir, peers, heading) in GROUPS {
            for deployment in [&[weir], peers].concat() {
                self.add_costs(&mut table, deployment);
            }
            self.add_ratio(&mut table, heading, weir, peers);
        }
        self.add_costs(&mut table, Deployment::Proxy);
        self.add_ratio(
            &mut table,
            "Proxy ÷ Buildbarn",
            Deployment::Proxy,
            &[Deployment::Buildbarn],
        );
        table.add_column("Calls", |row| {
            let cost = self.median(Deployment::Weir, row)?.cost()?;
            Some(number(cost.calls as f64))
        });
        table
    }

    /// Returns the table of the operator's commands.
    pub(crate) fn commands(&self) -> Table {
        let mut table = self.rows(|measured| matches!(measured, Measured::Command(_)));
        for (weir, ..) in GROUPS {
            self.add_costs(&mut table, weir);
        }
        table
    }

    /// Returns a table without columns, with the rows that `is_wanted` selects.
    fn rows(&self, is_wanted: fn(&Measured) -> bool) -> Table {
        let mut table = Table::default();
        for (_, row, measured) in &self.0 {
            if is_wanted(measured) && table.rows.iter().all(|(name, _)| name != row) {
                table.rows.push((row.clone(), Vec::new()));
            }
        }
        table
    }

    fn add_ratio(
        &self,
        table: &mut Table,
        heading: &'static str,
        weir: Deployment,
        peers: &[Deployment],
    ) {
        table.add_column(heading, |row| {
            let seconds =
                |deployment: &Deployment| Some(self.median(*deployment, row)?.cost()?.seconds);
            let best = peers.iter().filter_map(seconds).reduce(f64::min)?;
            Some(number(seconds(&weir)? / best))
        });
    }

    fn add_costs(&self, table: &mut Table, deployment: Deployment) {
        table.add_column(deployment.heading(), |row| {
            Some(self.median(deployment, row)?.to_string())
        });
    }

    /// Returns the median of each figure of a row.
    fn median(&self, deployment: Deployment, row: &str) -> Option<Measured> {
        let rounds = self
            .0
            .iter()
            .filter(|entry| (entry.0, &*entry.1) == (deployment, row));
        let rounds = Vec::from_iter(rounds.map(|round| round.2));
        let figures = Vec::from_iter(rounds.iter().map(Measured::figures));
        let medians = std::array::from_fn(|at| median(figures.iter().map(|figure| figure[at])));
        Some(
            rounds
                .first()?
                .with_figures(medians.map(Option::unwrap_or_default)),
        )
    }
}

impl Measured {
    fn cost(self) -> Option<Cost> {
        match self {
            Self::Phase(cost) | Self::Command(cost) => Some(cost),
            Self::Rest { .. } => None,
        }
    }

    fn figures(&self) -> [f64; 6] {
        match *self {
            Self::Phase(it) | Self::Command(it) => [
                it.seconds,
                it.client_cpu_seconds,
                it.server_cpu_seconds,
                it.bytes_up as f64,
                it.bytes_down as f64,
                it.calls as f64,
            ],
            Self::Rest {
                cpu_seconds,
                disk_bytes,
            } => [0.0, 0.0, cpu_seconds, disk_bytes as f64, 0.0, 0.0],
        }
    }

    /// The inverse of [`Self::figures`].
    fn with_figures(self, [seconds, client, server, up, down, calls]: [f64; 6]) -> Self {
        let cost = Cost {
            seconds,
            client_cpu_seconds: client,
            server_cpu_seconds: server,
            bytes_up: up as u64,
            bytes_down: down as u64,
            calls: calls as u64,
        };
        match self {
            Self::Phase(_) => Self::Phase(cost),
            Self::Command(_) => Self::Command(cost),
            Self::Rest { .. } => Self::Rest {
                cpu_seconds: server,
                disk_bytes: up as u64,
            },
        }
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [seconds, client, server, up, down, _] = self.figures();
        let [up, down] = [up, down].map(|bytes| match (bytes / MIB as f64).round() {
            small @ ..100.0 => small.to_string(),
            large => number(large),
        });
        let times = format!("{seconds:.1} s ({client:.1}; {server:.1})");
        match self {
            Self::Phase(_) => write!(f, "{times} ↑{up} ↓{down}"),
            Self::Command(_) => f.write_str(&times),
            Self::Rest { .. } => write!(f, "{up} MiB ({server:.1})"),
        }
    }
}
