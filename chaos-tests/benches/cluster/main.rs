//! Speed of real nodes on this machine, with every write durable: beside buildbox-casd and the
//! machine's limits, as one node and as three, with TLS, under load and from far away.
//!
//! Servers take turns line by line, and each ratio is of one round. docs/performance.md says how
//! to run it, and has its tables.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

mod baseline;
mod calls;
mod latency;
mod limits;
mod servers;
mod table;
mod workloads;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use weir_chaos_tests::{
    Trial,
    checkers::invariants::bounds::sample,
    harness::{fleet::Options, program},
};

use self::{
    latency::{far_away, p99_beside},
    servers::{Server, nodes},
    table::Table,
    workloads::{Call, Figure, KIB, MIB, WORKLOADS, Workload},
};

/// A bound for a hang; all of it takes some minutes.
const LIMIT: Duration = Duration::from_secs(3_600);
const ROUNDS: usize = 3;

/// Measure real nodes. Their data are in the folder that TMPDIR names
#[derive(Parser)]
struct Arguments {
    /// Tables to make; all of them by default
    tables: Vec<Topic>,
    /// Put the tables into docs/performance.md
    #[arg(long)]
    write: bool,
    /// Compare with this other build of weir instead, and fail if a line has become slower
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["tables", "write"])]
    baseline: Option<PathBuf>,
    /// Number of nodes in that comparison
    #[arg(long, default_value_t = 1, requires = "baseline")]
    nodes: usize,
    /// Cargo passes it.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Topic {
    Throughput,
    Latency,
    Tls,
}

fn main() {
    let arguments = Arguments::parse();
    Trial::run("bench-cluster", LIMIT, move |trial| {
        if let Some(old) = &arguments.baseline {
            return baseline::compare(trial, old, arguments.nodes);
        }
        let topics = match &arguments.tables[..] {
            [] => Topic::value_variants(),
            named => named,
        };
        for topic in topics {
            let table = topic.measure(trial)?;
            println!("\n{table}");
            if arguments.write {
                topic.write(&table, &program::workspace().join("docs/performance.md"))?;
            }
        }
        Ok(())
    });
}

impl Topic {
    fn measure(self, trial: &Trial) -> Result<Table> {
        let mut table = Table::new(match self {
            Self::Throughput => &[
                "1 node",
                "÷ casd",
                "CPU ÷ casd",
                "3 nodes ÷ 1",
                "CPU, 3 ÷ 1",
                "÷ ceiling",
            ],
            Self::Latency => &["1 node", "32 MiB window", "3 nodes", "casd"],
            Self::Tls => &["Client TLS ÷ plaintext", "Peer TLS ÷ plaintext"],
        });
        for round in 0..ROUNDS {
            trial.step(format!("{self:?}: round {} of {ROUNDS}", round + 1));
            match self {
                Self::Throughput => throughput(trial, round, &mut table),
                Self::Latency => latency(trial, &mut table),
                Self::Tls => tls(trial, round, &mut table),
            }?;
        }
        Ok(table)
    }

    /// Replaces the table that follows this topic's comment in a page.
    fn write(self, table: &Table, page: &Path) -> Result<()> {
        let (text, mark) = (
            fs::read_to_string(page)?,
            format!("<!-- measured: {self:?} -->\n\n"),
        );
        let (before, rest) = text
            .split_once(&mark)
            .with_context(|| format!("{} lacks {mark}", page.display()))?;
        let after = rest.split_once("\n\n").map_or("", |(_, after)| after);
        Ok(fs::write(page, format!("{before}{mark}{table}\n{after}"))?)
    }
}

fn throughput(trial: &Trial, round: usize, table: &mut Table) -> Result<()> {
    let servers = [
        Server::weir(trial, nodes(1, "one"))?,
        Server::casd(trial)?,
        Server::weir(trial, nodes(3, "three"))?,
    ];
    let files = tempfile::tempdir_in(trial.dir())?;
    for workload in WORKLOADS {
        let blobs = workload.make_blobs();
        let [one, casd, three] = in_turns(&servers, round, |server| workload.run(server, &blobs))?;
        let limit = limits::rate(workload, &blobs, files.path())?;
        let figures = [
            one.rate,
            one.rate / casd.rate,
            one.cost / casd.cost,
            three.rate / one.rate,
            three.cost / one.cost,
        ];
        table.add(
            workload,
            figures
                .into_iter()
                .chain(limit.map(|limit| one.rate / limit)),
        );
    }
    Ok(())
}

fn latency(trial: &Trial, table: &mut Table) -> Result<()> {
    let mut wide = nodes(1, "wide");
    wide.settings
        .push(format!("api.upload_window_bytes={}", 32 * MIB));
    let servers = [
        Server::weir(trial, nodes(1, "one"))?,
        Server::weir(trial, wide)?,
        Server::weir(trial, nodes(3, "three"))?,
        Server::casd(trial)?,
    ];
    let mut row = |name: &str, measure: &dyn Fn(&Server) -> Result<f64>| {
        let figures: Result<Vec<_>> = servers.iter().map(measure).collect();
        figures.map(|figures| table.add(name, figures))
    };
    row("Idle memory, MiB", &|server| {
        Ok(sample(server.pids[0]).context("it has ended")?.rss_bytes as f64 / MIB as f64)
    })?;
    let large = Workload::new(Call::Write, 1, 64 * MIB, 1);
    let blobs = large.make_blobs();
    row("Read 1 KiB, p99, ms", &|server| p99_beside(server, &[]))?;
    row("The same during 64 MiB uploads", &|server| {
        p99_beside(server, &blobs)
    })?;
    for workload in [large, Workload::new(Call::BatchUpdate, 100, 4 * KIB, 8)] {
        let blobs = workload.make_blobs();
        row(&format!("25 ms RTT: {workload}"), &|server| {
            Ok(workload.run(&far_away(server)?, &blobs)?.rate)
        })?;
    }
    Ok(())
}

fn tls(trial: &Trial, round: usize, table: &mut Table) -> Result<()> {
    let mut plain = nodes(3, "plain");
    plain.settings.push("tls.peer=off".into());
    let servers = [
        Server::weir(
            trial,
            Options {
                tls: true,
                ..nodes(1, "tls")
            },
        )?,
        Server::weir(trial, nodes(1, "one"))?,
        Server::weir(trial, nodes(3, "three"))?,
        Server::weir(trial, plain)?,
    ];
    // TLS costs by the byte: these have the most bytes for each call.
    for workload in WORKLOADS
        .iter()
        .filter(|it| it.size == 64 * MIB || it.blobs > 1)
    {
        let blobs = workload.make_blobs();
        let [tls, one, three, plain] =
            in_turns(&servers, round, |server| workload.run(server, &blobs))?;
        table.add(workload, [tls.rate / one.rate, three.rate / plain.rate]);
    }
    Ok(())
}

/// Measures each server; another one is the first in each round.
fn in_turns<const N: usize>(
    servers: &[Server; N],
    round: usize,
    measure: impl Fn(&Server) -> Result<Figure>,
) -> Result<[Figure; N]> {
    let mut figures = [Figure::default(); N];
    for turn in round..round + N {
        figures[turn % N] = measure(&servers[turn % N])?;
    }
    Ok(figures)
}
