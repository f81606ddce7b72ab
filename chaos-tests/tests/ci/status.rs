//! `weir status` during a partial network partition.
//!
//! Protects: a node that the status lists as safe to stop can be stopped.

use std::time::Duration;

use serde_json::json;
use weir_chaos_tests::{
    faults::rig::{self, Link},
    harness::{fleet::Options, support::in_a_testbed, tools::require},
};

/// Timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn a_broken_link_between_two_nodes_shows_on_the_third() {
    let options = Options {
        nodes: 3,
        ..Options::default()
    };
    in_a_testbed("status-broken-link", TIMEOUT, options, |fleet| {
        fleet.wait_settled()?;
        let third = fleet.wait_leader()?;
        let ends = [(third + 1) % 3, (third + 2) % 3];
        let mut names = ends.map(|number| fleet.node(number).name.clone());
        names.sort_unstable();
        let one = fleet.namespace_number(ends[0])?;
        let other = fleet.namespace_number(ends[1])?;
        let cuts = rig::testbed::both(one, other).map(|pair| (pair, Link::CUT));
        let layer = fleet.testbed()?.switch().add_layer("link", cuts);
        fleet.wait_status(
            third,
            "that only the two ends of the link are safe to stop",
            |status| {
                let printed = format!("{} cannot reach {}", names[0], names[1]);
                status["safe_to_stop"] == json!(names)
                    && status["weaker"].to_string().contains(&printed)
            },
        )?;
        fleet.testbed()?.switch().lift(layer);
        fleet.wait_status(third, "that any node may stop", |status| {
            status["safe_to_stop"] == json!(["n1", "n2", "n3"]) && status["weaker"] == json!([])
        })?;
        Ok(())
    });
}

#[test]
fn a_firewall_that_rejects_only_new_connections_shows_in_the_status() {
    let options = Options {
        nodes: 2,
        ..Options::default()
    };
    in_a_testbed("status-new-connections", TIMEOUT, options, |fleet| {
        let iptables = require("iptables", "iptables")?;
        fleet.wait_settled()?;
        let namespace = fleet.testbed()?.namespace(fleet.namespace_number(1)?);
        let port = fleet.node(1).peer().rsplit(':').next().unwrap_or_default();
        let rule = |action| {
            let words = format!("{action} INPUT -p tcp --syn --dport {port} -j REJECT");
            let words: Vec<_> = words.split(' ').collect();
            namespace.command(&iptables.to_string_lossy(), &words)
        };
        rule("--append")?;
        for node in [0, 1] {
            fleet.wait_status(node, "the broken link", |status| {
                let degraded = status["weaker"].to_string();
                degraded.contains("n1 cannot reach n2 (new connections fail")
            })?;
        }
        rule("--delete")?;
        fleet.wait_status(1, "the repaired link", |status| {
            !status["weaker"].to_string().contains("cannot reach")
        })?;
        Ok(())
    });
}
