//! Saves a run so that it can be checked again.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::{
    judge::{Terms, judge},
    workloads::Kind,
};
use crate::checkers::history::{self, Operation};

/// Name of the record in the run's directory.
const FILE: &str = "run.json";

/// The facts needed to check a run again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record {
    pub scenario: String,
    pub seed: u64,
    pub terms: Terms,
    /// Kinds of the workloads, with one history each.
    pub kinds: Vec<Kind>,
}

impl Record {
    pub fn save(&self, dir: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self)?;
        Ok(fs::write(dir.join(FILE), text)?)
    }
}

/// Writes the history of one workload.
pub fn save_history(dir: &Path, kind: Kind, history: &[Operation]) -> Result<()> {
    history::save(&dir.join(file_of(kind)), history)
}

fn file_of(kind: Kind) -> String {
    format!("history-{}.jsonl", kind.name())
}

/// Checks the histories in a run's directory again. Returns a summary line for each history, and
/// the problems found.
pub fn replay(dir: &Path) -> Result<(Vec<String>, Vec<String>)> {
    let file = dir.join(FILE);
    let text = fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let record: Record = serde_json::from_slice(&text)
        .with_context(|| format!("{} is not the record of a run", file.display()))?;
    let Record { scenario, seed, .. } = &record;
    let mut lines = vec![format!("{scenario}, seed {seed}")];
    let mut problems = Vec::new();
    for kind in record.kinds {
        let history = history::load(&dir.join(file_of(kind)))?;
        let verdict = judge(kind, &record.terms, &history);
        let name = kind.name();
        let operations = verdict.operations;
        let keys = verdict.keys;
        lines.push(format!("{name}: {operations} operations on {keys} keys"));
        if let Err(error) = verdict.ensure_passed() {
            problems.push(format!("{name}: {error:#}"));
        }
    }
    Ok((lines, problems))
}
