//! Comparison with another build of `weir`: which lines have become slower by more than noise.
//!
//! The two take turns line by line, on new nodes in each round. A line counts as changed if every run of one
//! is below every run of the other, which chance does once in 252 times for each direction
//! (Mann-Whitney, five runs each), and if the medians differ by more than [`TOLERANCE`].

use std::path::Path;

use anyhow::{Result, ensure};
use weir_chaos_tests::{Trial, harness::fleet::Options};

use super::{
    servers::{Server, nodes},
    workloads::WORKLOADS,
};

const RUNS: usize = 5;
const TOLERANCE: f64 = 0.05;

/// Compares clusters of so many nodes.
pub(super) fn compare(trial: &Trial, baseline: &Path, count: usize) -> Result<()> {
    let mut rates = WORKLOADS.map(|_| [Vec::new(), Vec::new()]);
    for round in 0..RUNS {
        trial.step(format!("round {} of {RUNS}", round + 1));
        let old = Options {
            program: Some(baseline.into()),
            ..nodes(count, "old")
        };
        let servers = [
            Server::weir(trial, old)?,
            Server::weir(trial, nodes(count, "new"))?,
        ];
        for (workload, rates) in WORKLOADS.iter().zip(&mut rates) {
            let blobs = workload.make_blobs();
            // Neither is always the first.
            for side in [round % 2, 1 - round % 2] {
                rates[side].push(workload.run(&servers[side], &blobs)?.rate);
                rates[side].sort_by(f64::total_cmp);
            }
        }
    }
    println!("| workload | baseline | this | ratio | |\n|---|---|---|---|---|");
    let mut slower = Vec::new();
    for (workload, [old, new]) in WORKLOADS.iter().zip(rates) {
        let verdict = if is_below(&new, &old) {
            slower.push(workload.to_string());
            "SLOWER"
        } else if is_below(&old, &new) {
            "faster"
        } else {
            "within noise"
        };
        let (old, new) = (old[RUNS / 2], new[RUNS / 2]);
        println!(
            "| {workload} | {old:.0} | {new:.0} | {:.2} | {verdict} |",
            new / old
        );
    }
    ensure!(slower.is_empty(), "slower: {}", slower.join("; "));
    Ok(())
}

/// Compares two sorted lists of rates.
fn is_below(one: &[f64], other: &[f64]) -> bool {
    one[RUNS - 1] < other[0] && one[RUNS / 2] < other[RUNS / 2] * (1.0 - TOLERANCE)
}
