//! Comparison with another build of `weir`: which lines have become slower by more than noise.
//!
//! The two take turns on one new node each time. A line counts as changed if every run of one
//! is below every run of the other, which chance does once in 252 times for each direction
//! (Mann-Whitney, five runs each), and if the medians differ by more than [`TOLERANCE`].

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;
use weir_chaos_tests::{
    Trial,
    fleet::{Fleet, Options},
};

use super::workloads::{Figures, LINES, measure};

const RUNS: usize = 5;
const TOLERANCE: f64 = 0.05;
const FOLDER: &str = "run";

pub(super) fn compare(trial: &Trial, baseline: &Path) -> Result<()> {
    let mut runs = [Vec::new(), Vec::new()];
    for round in 0..RUNS {
        // Neither is always the first.
        for side in [round % 2, 1 - round % 2] {
            runs[side].push(run(trial, (side == 0).then_some(baseline))?);
        }
    }
    println!("| workload | baseline | this | ratio | |\n|---|---|---|---|---|");
    let mut slower = Vec::new();
    for (line, (name, unit)) in LINES.iter().enumerate() {
        let [old, new] = runs.each_ref().map(|runs| {
            let mut rates: Vec<_> = runs.iter().map(|figures| figures[line]).collect();
            rates.sort_by(f64::total_cmp);
            rates
        });
        let verdict = if is_below(&new, &old) {
            slower.push(*name);
            "SLOWER"
        } else if is_below(&old, &new) {
            "faster"
        } else {
            "within noise"
        };
        let (old, new) = (old[RUNS / 2], new[RUNS / 2]);
        println!(
            "| {name}, {unit} | {old:.0} | {new:.0} | {:.2} | {verdict} |",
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

/// Measures a new node of a program; none for this one.
fn run(trial: &Trial, program: Option<&Path>) -> Result<Figures> {
    let options = Options {
        nodes: 0,
        folder: FOLDER,
        ..Options::plain()
    };
    let mut fleet = Fleet::on_loopback(trial, options)?;
    let node = fleet.make()?;
    fleet.set_program(node, program);
    fleet.init(node)?;
    fleet.start_all(&[node])?;
    let figures = Runtime::new()?.block_on(measure(fleet.endpoint(node)?))?;
    drop(fleet);
    fs::remove_dir_all(trial.dir().join(FOLDER))?;
    Ok(figures)
}
