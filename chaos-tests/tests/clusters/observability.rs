//! Alerts and the dashboard for Grafana, in `deploy/observability`.
//!
//! Protects: every alert has a runbook and a test, and no alert or panel is silent because it
//! queries a metric that nodes do not export.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        program,
        support::sample,
    },
    workloads::client::BlockingClient,
};

/// A bound for a hang.
const LIMIT: Duration = Duration::from_secs(300);

/// A node's page of metrics has fewer lines than this.
const PAGE_LINES: usize = 1_000;

const RULES: &str = "deploy/observability/alerts.yaml";
const RULE_TESTS: &str = "deploy/observability/alerts.test.yaml";
const DASHBOARD: &str = "deploy/observability/grafana/weir.json";
const ALERTS_PAGE: &str = "docs/operations/alerts.md";
const METRICS_PAGE: &str = "docs/metrics.md";

#[test]
fn every_alert_has_its_section_and_its_test() -> Result<()> {
    let (rules, tests, page) = (read(RULES)?, read(RULE_TESTS)?, read(ALERTS_PAGE)?);
    let mut alerts = Vec::new();
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().context("an alert has a name")?;
        let link = format!("runbook_url: {ALERTS_PAGE}#{}\n", name.to_lowercase());
        ensure!(rule.contains(&link), "{name} lacks {link}");
        let fires = format!("'{{alertname=\"{name}\"}}', value: 1");
        ensure!(tests.contains(&fires), "{name} fires in no test");
        alerts.push(name);
    }
    let sections = page.lines().filter_map(|line| line.strip_prefix("### "));
    assert_eq!(alerts, sections.collect::<Vec<_>>());
    Ok(())
}

/// Names of Weir's metrics in a text.
fn metrics(text: &str) -> Vec<&str> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
        .filter(|word| word.starts_with("weir_"))
        .collect()
}

fn read(file: &str) -> Result<String> {
    fs::read_to_string(program::workspace().join(file)).with_context(|| file.to_owned())
}

mod slow {
    use super::*;

    #[test]
    fn nodes_export_what_alerts_and_panels_ask_for_on_a_short_page() {
        Trial::run("observability-metrics", LIMIT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
            fleet.wait_settled()?;
            let client = BlockingClient::of(fleet.node(0))?;
            let blob = client.upload(sample(1, 4_096))?;
            client.read(blob)?;
            client.push("urn:observed", blob)?;
            client.fetch("urn:observed")?;

            let asked = [read(RULES)?, read(DASHBOARD)?].concat();
            let documented = read(METRICS_PAGE)?;
            let conditional: BTreeSet<&str> = documented
                .lines()
                .filter(|row| row.contains("; absent "))
                .filter_map(|row| row.split('|').nth(1))
                .flat_map(metrics)
                .collect();
            for number in fleet.members() {
                let (code, page) = fleet.get(number, "/metrics")?;
                ensure!(code == 200, "{code}: {page}");
                let lines = page.lines().count();
                ensure!(lines < PAGE_LINES, "{lines} lines: {page}");
                let values = page.lines().filter(|line| !line.starts_with('#'));
                let exported: BTreeSet<&str> = values.flat_map(metrics).collect();
                for name in metrics(&asked) {
                    ensure!(
                        exported.contains(name) || conditional.contains(name),
                        "{name} is not exported, and {METRICS_PAGE} does not say when it is absent"
                    );
                }
            }
            Ok(())
        });
    }
}
