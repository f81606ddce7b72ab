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
        support::one_node,
        support::sample,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

/// Only a test that hangs reaches this timeout.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A node's metrics page must have fewer lines than this.
const MAX_PAGE_LINES: usize = 1_000;

const RULES: &str = "deploy/observability/alerts.yaml";
const RULE_TESTS: &str = "deploy/observability/alerts.test.yaml";
const DASHBOARD: &str = "deploy/observability/grafana/weir.json";
const ALERTS_PAGE: &str = "docs/operations/alerts.md";
const METRICS_PAGE: &str = "docs/metrics.md";

#[test]
fn every_alert_links_to_its_section_and_has_a_test() -> Result<()> {
    let rules = read(RULES)?;
    let tests = read(RULE_TESTS)?;
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().context("an alert has no name")?;
        let link = format!("runbook_url: {ALERTS_PAGE}#{}\n", name.to_lowercase());
        ensure!(rule.contains(&link), "{name} is missing {link}");
        let fires = format!("'{{alertname=\"{name}\"}}', value: 1");
        ensure!(tests.contains(&fires), "{name} fires in no test");
    }
    Ok(())
}

/// Returns the names of Weir's metrics that occur in a text.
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
    #[ignore = "slow"]
    fn metrics_count_failed_blobs_and_transferred_bytes() {
        Trial::run("observability-truth", TIMEOUT, |trial| {
            let mut options = one_node(false);
            options.settings = ["store.capacity=16MiB", "store.segment_bytes=1MiB"]
                .map(String::from)
                .into();
            let fleet = Fleet::on_loopback(trial, options)?;
            let client = BlockingClient::of(fleet.node(0))?;
            let stored =
                (0..1_000).take_while(|seed| client.upload(sample(*seed, 500_000)).is_ok());
            let sent = (stored.count() + 1) as f64 * 500_000.0;
            let absent = Digest::of(&sample(1, 3 << 20));
            ensure!(client.download(absent).is_err());

            let metric = |name, label| fleet.metric(0, name, label);
            let full = "code=\"RESOURCE_EXHAUSTED\"";
            ensure!(metric("weir_failed_blobs_total", full)? == 1.0);
            ensure!(metric("weir_requests_seconds_count", full)? == 1.0);
            ensure!(metric("weir_blob_size_bytes_sum", "read")? == 0.0);
            let received = metric(
                "weir_caller_bytes_total",
                "identity=\"anonymous\",direction=\"received\"",
            )?;
            ensure!(
                (sent..sent * 1.01).contains(&received),
                "{received} of {sent}"
            );
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn nodes_export_the_metrics_that_alerts_and_panels_query_on_a_short_page() {
        Trial::run("observability-metrics", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
            fleet.wait_settled()?;
            let client = BlockingClient::of(fleet.node(0))?;
            let blob = client.upload(sample(1, 4_096))?;
            client.read(blob)?;
            client.push("urn:observed", blob)?;
            client.fetch("urn:observed")?;

            let queries = [read(RULES)?, read(DASHBOARD)?].concat();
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
                ensure!(lines < MAX_PAGE_LINES, "{lines} lines: {page}");
                let values = page.lines().filter(|line| !line.starts_with('#'));
                let exported: BTreeSet<&str> = values.flat_map(metrics).collect();
                for name in metrics(&queries) {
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
