//! Comparison with another build of `weir`: which lines have become slower by more than noise.
//!
//! The two builds alternate line by line, on new nodes in each round. A line counts as changed if
//! every run of one build is below every run of the other, and the medians differ by more than
//! [`TOLERANCE`]. The first condition holds by chance once in 252 times for each direction
//! (Mann-Whitney, five runs each).
//!
//! Real data is compressed in the background, which would slow down the other build. So for those
//! lines only one build runs at a time, and it finishes compressing before each read.

use std::path::Path;

use anyhow::{Result, ensure};

use super::{
    Bench,
    blobs::sample_files,
    lines::{LARGE_LOOKUP, LINES, Line, REAL_LINES, Work},
    load,
    servers::{Server, Weir},
};
use crate::common::{
    baseline::{Comparison, Side},
    table::{Table, median},
};

const RUNS: usize = 5;
const TOLERANCE: f64 = 0.05;

pub(super) fn compare(bench: &Bench<'_>, baseline: &Path) -> Result<()> {
    let is_selected = |line: &Line| bench.selects(&line.to_string());
    let lines = Vec::from_iter(LINES.into_iter().chain([LARGE_LOOKUP]).filter(is_selected));
    let mut real_lines = Vec::new();
    if let Some(tree) = &bench.arguments.tree {
        sample_files(tree)?;
        real_lines.extend(REAL_LINES.into_iter().filter(is_selected));
    }
    let all_lines = [&lines[..], &real_lines].concat();
    ensure!(!all_lines.is_empty(), "--only selects no line");
    let old = Weir {
        program: baseline,
        directory: "baseline",
        ..bench.weir
    };
    let start = |side: Side| [old, bench.weir][side as usize].start(bench.arguments.nodes);
    let mut rates = Comparison::default();
    for round in 0..RUNS {
        let step = format!("round {} of {RUNS}", round + 1);
        bench.weir.trial.step(&step);
        let mut measure = |line: Line, side, server: &Server| {
            if let Some(figure) = bench.report(&format!("{step}: {line}"), load::run(line, server))
            {
                rates.add(&line.to_string(), side, figure.value);
            }
        };
        if !lines.is_empty() {
            let servers = [start(Side::Baseline)?, start(Side::This)?];
            for &line in &lines {
                for side in Side::both(round) {
                    measure(line, side, &servers[side as usize]);
                }
            }
        }
        if !real_lines.is_empty() {
            for side in Side::both(round) {
                let mut server = start(side)?;
                for &line in &real_lines {
                    if matches!(line.work, Work::Read(_)) {
                        load::prepare(line, &server)?;
                        server.settle()?;
                    }
                    measure(line, side, &server);
                }
            }
        }
    }
    report_and_check(&all_lines, &rates)
}

/// Prints the table, and fails if a line has become slower.
fn report_and_check(lines: &[Line], rates: &Comparison) -> Result<()> {
    let mut rows = Vec::new();
    let mut slower = Vec::new();
    for name in lines.iter().map(ToString::to_string) {
        let cells = match (rates.results(&name), rates.summary(&name)) {
            ([old, new], [Some(old_median), Some(new_median), Some(ratio)])
                if old.len() == RUNS && new.len() == RUNS =>
            {
                let verdict = if is_below(new, old) {
                    slower.push(name.clone());
                    "SLOWER"
                } else if is_below(old, new) {
                    "faster"
                } else {
                    "within noise"
                };
                [
                    format!("{old_median:.0}"),
                    format!("{new_median:.0}"),
                    format!("{ratio:.2}"),
                    verdict.into(),
                ]
            }
            _ => ["", "", "", "FAILED"].map(String::from),
        };
        rows.push((name, cells.into()));
    }
    let columns = vec!["baseline", "this", "ratio", ""];
    print!("{}", Table { columns, rows });
    ensure!(slower.is_empty(), "slower: {}", slower.join("; "));
    Ok(())
}

/// Returns whether the rates in `one` are below those in `other` by more than noise.
fn is_below(one: &[f64], other: &[f64]) -> bool {
    let middle = |rates: &[f64]| median(rates.iter().copied()).unwrap_or_default();
    let is_separate = one.iter().all(|low| other.iter().all(|high| low < high));
    is_separate && middle(one) < middle(other) * (1.0 - TOLERANCE)
}
