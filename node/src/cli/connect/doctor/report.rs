//! Prints the results of the checks: one line as each check finishes, or one JSON document at the
//! end.

use std::fmt::Display;

use anyhow::ensure;
use serde::Serialize;
use serde_json::json;
use weir_core::types::printable::printable;

use crate::cli::{
    Output, say,
    shared::{connection::address::Address, runner::Exit},
};

pub(super) struct Report {
    output: Output,
    checks: Vec<Check>,
}

#[derive(Serialize)]
struct Check {
    name: &'static str,
    result: &'static str,
    detail: String,
}

/// Marks a failed check whose reason is already in the report.
pub(super) struct Failed;

const FAILED: &str = "failed";

impl Report {
    pub(super) fn new(output: Output) -> Self {
        Self {
            output,
            checks: Vec::new(),
        }
    }

    pub(super) fn pass(&mut self, name: &'static str, detail: impl Display) {
        self.add(name, "ok", detail);
    }

    pub(super) fn warn(&mut self, name: &'static str, detail: impl Display) {
        self.add(name, "warning", detail);
    }

    pub(super) fn skip(&mut self, name: &'static str, detail: impl Display) {
        self.add(name, "skipped", detail);
    }

    pub(super) fn fail(&mut self, name: &'static str, detail: impl Display) {
        self.add(name, FAILED, detail);
    }

    /// Reports a failure after which there is nothing more to check.
    pub(super) fn stop(&mut self, name: &'static str, detail: impl Display) -> Failed {
        self.fail(name, detail);
        Failed
    }

    /// Returns the value of `result`, or reports its error as a failure that ends the checks.
    pub(super) fn require<T>(
        &mut self,
        name: &'static str,
        result: Result<T, impl Display>,
    ) -> Result<T, Failed> {
        result.map_err(|error| self.stop(name, error))
    }

    fn add(&mut self, name: &'static str, result: &'static str, detail: impl Display) {
        // The alternate format includes the causes of an error.
        let detail = format!("{detail:#}");
        if !self.output.json {
            say(format_args!("{result:8} {name:12} {}", printable(&detail)));
        }
        self.checks.push(Check {
            name,
            result,
            detail,
        });
    }

    pub(super) fn finish(self, url: &Address) -> anyhow::Result<()> {
        let failed = self.checks.iter().filter(|check| check.result == FAILED);
        let mut failed: Vec<_> = failed.map(|check| check.name).collect();
        failed.dedup();
        let summary = if failed.is_empty() {
            format!("{url} works from here.")
        } else {
            format!("Failed: {}.", failed.join(", "))
        };
        let document =
            json!({ "url": url.to_string(), "ok": failed.is_empty(), "checks": self.checks });
        self.output.report(format_args!("\n{summary}"), &document);
        ensure!(failed.is_empty(), Exit::FAILURE);
        Ok(())
    }
}
