//! Alerts and Grafana panels in `deploy/observability`, checked by promtool.
//!
//! Protects: every alert can fire, a healthy cluster fires none, and every query is valid.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{process, program, tools::require},
};

const TIMEOUT: Duration = Duration::from_secs(300);

const CONFIGURATION: &str = "deploy/observability/prometheus.yaml";
const RULE_TESTS: &str = "deploy/observability/alerts.test.yaml";
const DASHBOARD: &str = "deploy/observability/grafana/weir.json";

#[test]
fn alert_rules_pass_their_promtool_tests() {
    Trial::run("observability-alerts", TIMEOUT, |trial| {
        promtool(trial, &["check", "config", CONFIGURATION])?;
        promtool(trial, &["test", "rules", RULE_TESTS])
    });
}

/// The queries are wrapped in recording rules, so that promtool can check them.
#[test]
fn every_panel_has_a_description_a_unit_and_valid_queries() {
    Trial::run("observability-panels", TIMEOUT, |trial| {
        let dashboard: Value = serde_json::from_str(&read(DASHBOARD)?)?;
        let panels = dashboard["panels"].as_array().context("no panels")?;
        let mut rules: Vec<Value> = Vec::new();
        for panel in panels.iter().filter(|panel| panel["type"] != "row") {
            let title = &panel["title"];
            let unit = &panel["fieldConfig"]["defaults"]["unit"];
            ensure!(unit.is_string(), "{title}: no unit");
            ensure!(panel["description"].is_string(), "{title}: no description");
            for target in panel["targets"].as_array().context("no queries")? {
                let query = target["expr"].as_str().context("no query")?;
                let query = query.replace("$__rate_interval", "1m");
                let name = format!("query_{}", rules.len());
                rules.push(json!({"record": name, "expr": query}));
            }
        }
        let file = trial.dir().join("queries.json");
        let groups = json!({"groups": [{"name": "panels", "rules": rules}]});
        fs::write(&file, groups.to_string())?;
        let file = file.display().to_string();
        promtool(trial, &["check", "rules", file.as_str()])
    });
}

fn promtool(trial: &Trial, words: &[&str]) -> Result<()> {
    let mut command = Command::new(require("promtool", "prometheus")?);
    command.args(words).current_dir(program::workspace());
    let log = trial.dir().join("promtool.log");
    process::run(trial, "promtool", command, &log, TIMEOUT).map(drop)
}

fn read(file: &str) -> Result<String> {
    fs::read_to_string(program::workspace().join(file)).with_context(|| file.to_owned())
}
