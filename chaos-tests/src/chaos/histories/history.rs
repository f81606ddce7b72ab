//! A history and its text format:
//!
//! ```text
//! nodes 3, grace short: release a, stop 3, archive, sync, start, rebuild
//! ```

use std::{fmt, str::FromStr};

use anyhow::{Context, Result, anyhow, ensure};

use super::step::{MAX_MEMBERS, Step};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// The initial number of members.
    pub nodes: usize,
    /// `true` if the archive's grace period ends during `collect`; otherwise it ends only during
    /// `wait`.
    pub(crate) has_short_grace: bool,
    pub steps: Vec<Step>,
}

impl History {
    pub(crate) fn step_count(&self) -> usize {
        self.steps.len()
    }

    /// Returns `true` if the history has a `wait` step. Such a history cannot also set the clocks.
    pub(crate) fn skips_time(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Wait(_)))
    }

    pub(crate) fn with_steps(&self, steps: impl IntoIterator<Item = Step>) -> History {
        History {
            steps: steps.into_iter().collect(),
            ..*self
        }
    }
}

impl fmt::Display for History {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let grace = if self.has_short_grace {
            "short"
        } else {
            "long"
        };
        let steps: Vec<_> = self.steps.iter().map(Step::to_string).collect();
        write!(
            out,
            "nodes {}, grace {grace}: {}",
            self.nodes,
            steps.join(", ")
        )
    }
}

impl FromStr for History {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<History> {
        let expected = || anyhow!("expected \"nodes NUMBER, grace short|long: STEP, STEP\"");
        let (head, steps) = text.split_once(':').ok_or_else(expected)?;
        let head: Vec<_> = head
            .split([' ', ','])
            .filter(|part| !part.is_empty())
            .collect();
        let ["nodes", nodes, "grace", grace @ ("short" | "long")] = head[..] else {
            return Err(expected());
        };
        let nodes = nodes.parse().map_err(|_| expected())?;
        ensure!(
            (1..=MAX_MEMBERS).contains(&nodes),
            "expected 1 to {MAX_MEMBERS} nodes"
        );
        let all = Step::all();
        let steps = steps
            .split(',')
            .map(str::trim)
            .filter(|text| !text.is_empty());
        let steps = steps.map(|text| {
            let step = all.iter().find(|step| step.to_string() == text);
            step.copied()
                .with_context(|| format!("unknown step {text:?}"))
        });
        Ok(History {
            nodes,
            has_short_grace: grace == "short",
            steps: steps.collect::<Result<_>>()?,
        })
    }
}
