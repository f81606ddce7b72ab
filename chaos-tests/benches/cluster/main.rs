//! Throughput of real nodes: one, and three with R=3 and W=2, all on this machine, every
//! write durable; and what TLS costs.
//!
//! Prints one table. Figures are to be read as ratios to the machine's own
//! limits, which are measured in the same run. With three nodes the same cores
//! carry each blob three times.
//!
//! With `WEIR_BASELINE`, the path of another `weir`, it compares that program with this one
//! instead, and fails if a line has become slower by more than noise.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

#[path = "cluster/baseline.rs"]
mod baseline;
#[path = "cluster/workloads.rs"]
mod workloads;

use std::{
    fs::File,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::Result;
use tokio::runtime::Runtime;
use weir_chaos_tests::{
    Trial,
    fleet::{Fleet, Options},
};
use weir_cluster::Digest;

use self::workloads::{Figures, LARGE, LINES, SMALL, measure, unique};

/// A bound for a hang; all of it takes some minutes.
const LIMIT: Duration = Duration::from_secs(1_200);

/// SHA-256 of 64 MiB on one core, in MiB/s.
fn sha256() -> f64 {
    let blob = unique(LARGE);
    let began = Instant::now();
    std::hint::black_box(Digest::of(&blob));
    LARGE as f64 / f64::from(1 << 20) / began.elapsed().as_secs_f64()
}

/// 4 KiB records appended in groups of 256, each group synced: records a second.
fn appended(dir: PathBuf) -> f64 {
    let mut file = File::create(dir.join("log")).unwrap();
    let group = unique(256 * SMALL);
    let began = Instant::now();
    let mut records = 0.0;
    while began.elapsed() < Duration::from_secs(1) {
        file.write_all(&group).unwrap();
        file.sync_data().unwrap();
        records += 256.0;
    }
    records / began.elapsed().as_secs_f64()
}

/// One TCP stream over loopback in writes of 256 KiB, in MiB/s.
fn loopback() -> f64 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut receiver = listener.accept().unwrap().0;
    let total = 1 << 30;
    let began = Instant::now();
    let sending = std::thread::spawn(move || {
        let piece = vec![7; 256 << 10];
        for _ in 0..total / piece.len() {
            sender.write_all(&piece).unwrap();
        }
    });
    let mut buffer = vec![0; 256 << 10];
    while receiver.read(&mut buffer).unwrap() > 0 {}
    sending.join().unwrap();
    total as f64 / f64::from(1 << 20) / began.elapsed().as_secs_f64()
}

fn main() {
    Trial::run("bench-cluster", LIMIT, |trial| {
        match std::env::var_os("WEIR_BASELINE") {
            Some(old) => baseline::compare(trial, old.as_ref()),
            None => compare(trial),
        }
    });
}

/// Clusters that are measured, each as a column of the table.
const COLUMNS: [(&str, Cluster); 4] = [
    ("one node", Cluster::new(1, false, true)),
    ("clients: TLS", Cluster::new(1, true, true)),
    ("three nodes", Cluster::new(3, false, true)),
    ("peers: plain", Cluster::new(3, false, false)),
];

/// A cluster, and which of its connections are encrypted.
#[derive(Clone, Copy)]
struct Cluster {
    nodes: usize,
    client_tls: bool,
    peer_tls: bool,
}

impl Cluster {
    const fn new(nodes: usize, client_tls: bool, peer_tls: bool) -> Self {
        Self {
            nodes,
            client_tls,
            peer_tls,
        }
    }

    fn figures(self, trial: &Trial, folder: &'static str) -> Result<Figures> {
        let mut options = Options {
            nodes: self.nodes,
            tls: self.client_tls,
            folder,
            ..Options::plain()
        };
        if !self.peer_tls {
            options.settings.push("tls.peer=off".into());
        }
        let fleet = Fleet::on_loopback(trial, options)?;
        Runtime::new()?.block_on(measure(fleet.endpoint(0)?))
    }
}

fn compare(trial: &Trial) -> Result<()> {
    let (sha, log, tcp) = (sha256(), appended(trial.dir().into()), loopback());
    println!(
        "machine: SHA-256 {sha:.0} MiB/s a core, synced log {log:.0} records of 4 KiB a second, loopback {tcp:.0} MiB/s"
    );
    print!("{:<44} {:>10}", "", "");
    let mut columns = Vec::new();
    for (name, cluster) in COLUMNS {
        print!(" {name:>12}");
        columns.push(cluster.figures(trial, name)?);
    }
    println!("  one node to the machine");
    for (line, (name, unit)) in LINES.iter().enumerate() {
        print!("{name:<44} {unit:>10}");
        for figures in &columns {
            print!(" {:>12.0}", figures[line]);
        }
        let one = columns[0][line];
        println!(
            "  {}",
            match line {
                0 => format!("{:.2} of SHA-256", one / sha),
                1 => format!("{:.2} of loopback", one / tcp),
                2 => format!("{:.2} of the synced log", one / log),
                _ => String::new(),
            }
        );
    }
    Ok(())
}
