//! Comparison with another build of `weir`: which lines have become slower by more than noise.
//!
//! The two take turns line by line, on new nodes in each round. A line counts as changed if every run of one
//! is below every run of the other, which chance does once in 252 times for each direction
//! (Mann-Whitney, five runs each), and if the medians differ by more than [`TOLERANCE`].

use std::path::Path;

use anyhow::{Result, ensure};

use super::{Bench, lines::LINES, load, servers::Weir};

const RUNS: usize = 5;
const TOLERANCE: f64 = 0.05;

pub(super) fn compare(bench: &Bench<'_>, baseline: &Path) -> Result<()> {
    let mut lines = LINES.to_vec();
    lines.retain(|line| bench.selects(&line.to_string()));
    ensure!(!lines.is_empty(), "--only selects no line");
    let old = Weir {
        program: baseline,
        directory: "baseline",
        ..bench.weir
    };
    let mut rates = vec![[Vec::new(), Vec::new()]; lines.len()];
    for round in 0..RUNS {
        let step = format!("round {} of {RUNS}", round + 1);
        bench.weir.trial.step(&step);
        let nodes = bench.arguments.nodes;
        let servers = [old.start(nodes)?, bench.weir.start(nodes)?];
        for (line, rates) in lines.iter().zip(&mut rates) {
            // Neither is always the first.
            for side in [round % 2, 1 - round % 2] {
                let measured = load::run(*line, &servers[side]);
                let figure = bench.report(&format!("{step}: {line}"), measured);
                rates[side].extend(figure.map(|figure| figure.value));
                rates[side].sort_by(f64::total_cmp);
            }
        }
    }
    println!("| workload | baseline | this | ratio | |\n|---|---|---|---|---|");
    let mut slower = Vec::new();
    for (line, [old, new]) in lines.iter().zip(rates) {
        if old.len() < RUNS || new.len() < RUNS {
            println!("| {line} | | | | FAILED |");
            continue;
        }
        let verdict = if is_below(&new, &old) {
            slower.push(line.to_string());
            "SLOWER"
        } else if is_below(&old, &new) {
            "faster"
        } else {
            "within noise"
        };
        let (old, new) = (old[RUNS / 2], new[RUNS / 2]);
        println!(
            "| {line} | {old:.0} | {new:.0} | {:.2} | {verdict} |",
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
