//! Honesty of the status: it reports everything that is currently broken.
//!
//! Source: P12 (whenever a guarantee is degraded, the health check, the metrics and `weir status`
//! report which one). [`convergence`](super::convergence) checks that a healthy cluster reports
//! nothing.

use std::time::Duration;

use anyhow::{Result, bail};
use serde_json::Value;

use super::{texts, wait_for_status};

/// The faults that a test has injected.
#[derive(Clone, Debug, Default)]
pub struct Broken {
    /// Names of nodes that are stopped or unreachable.
    pub down: Vec<String>,
    /// Names of nodes whose volume is fenced.
    pub fenced: Vec<String>,
    /// Names of nodes that reject uploads because their volume has no free space.
    pub full: Vec<String>,
    /// `true` if a majority of the nodes is unavailable.
    pub no_quorum: bool,
}

/// Fails unless a status reports every fault in `broken`.
pub fn check_status(status: &Value, broken: &Broken) -> Result<()> {
    let warnings = texts(status, "weaker");
    let has_warning_for = |name: &str| warnings.iter().any(|text| text.contains(name));
    let row = |name: &str| {
        let nodes = status["nodes"].as_array()?;
        nodes
            .iter()
            .find(|node| node["name"].as_str() == Some(name))
    };
    let mut unreported = Vec::new();
    for name in &broken.down {
        if row(name).is_none_or(|node| node["state"].as_str() != Some("down")) {
            unreported.push(format!("{name} is down, but its row does not say so"));
        }
        if !has_warning_for(name) {
            unreported.push(format!("{name} is down, but no warning names it"));
        }
    }
    for name in &broken.fenced {
        if row(name).is_none_or(|node| node["volume"].as_str() == Some("ok")) {
            unreported.push(format!(
                "the volume of {name} is fenced, but is reported as ok"
            ));
        }
        if !has_warning_for(name) {
            unreported.push(format!(
                "the volume of {name} is fenced, but no warning names it"
            ));
        }
    }
    for name in &broken.full {
        let volume = row(name).and_then(|node| node["volume"].as_str());
        if volume != Some("refusing") {
            unreported.push(format!(
                "{name} rejects uploads, but its volume is reported as {volume:?}"
            ));
        }
        if !has_warning_for(name) {
            unreported.push(format!("{name} is full, but no warning names it"));
        }
    }
    if broken.no_quorum && status["leader"].as_str().is_some() {
        unreported.push("there is no quorum, but a leader is reported".into());
    }
    if broken.no_quorum && warnings.is_empty() {
        unreported.push("there is no quorum, but the status has no warning".into());
    }
    // If a node lists degraded guarantees in `promises`, each entry must say what will end it.
    let promises = status["promises"].as_array().map_or(&[][..], Vec::as_slice);
    for warning in promises {
        if warning["until"].as_str().is_none_or(str::is_empty) {
            unreported.push(format!(
                "the status does not say what ends this warning: {warning}"
            ));
        }
    }
    if !unreported.is_empty() {
        bail!("{}; the warnings are: {warnings:?}", unreported.join("; "));
    }
    Ok(())
}

/// Fails unless the metrics of a node report a degraded guarantee, and at least as many members
/// down as `broken` lists.
pub fn check_metrics(metrics: &str, broken: &Broken) -> Result<()> {
    let sum = |series: &str| -> f64 {
        let values = metrics.lines().filter_map(|line| {
            let (name, value) = line.rsplit_once(' ')?;
            name.starts_with(series)
                .then(|| value.parse().unwrap_or(0.0))
        });
        values.sum()
    };
    if sum("weir_promise_weaker{") < 1.0 {
        bail!("the metrics report no degraded guarantee");
    }
    let down = sum("weir_members{state=\"down\"}");
    if down < broken.down.len() as f64 {
        let names = &broken.down;
        bail!("{names:?} are down, but the metrics report {down} members as down");
    }
    Ok(())
}

/// Waits until each node in `admins` reports every fault in `broken`.
pub fn wait(admins: &[String], broken: &Broken, limit: Duration) -> Result<()> {
    let what = "to report the injected faults";
    wait_for_status(admins, what, limit, |status, _| {
        check_status(status, broken)
    })
}
