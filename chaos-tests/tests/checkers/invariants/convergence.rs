//! Protects: the checker detects a cluster that has not settled.

use std::time::Duration;

use serde_json::{Value, json};
use weir_chaos_tests::checkers::invariants::convergence::{self, settled, settled_within};

fn healthy_status() -> Value {
    let node = |name| json!({ "name": name, "state": "active", "volume": "ok" });
    json!({
        "leader": "n1", "under_replicated": 0, "older_epochs": 0, "weaker": [],
        "nodes": [node("n1"), node("n2")],
    })
}

#[test]
fn unfinished_repairs_and_drains_are_reported() {
    let with = |settled, epoch, missing, surplus| {
        let mut status = healthy_status();
        status["epoch"] = json!(4);
        status["nodes"][1]["repair"] = json!({
            "settled": settled, "settled_epoch": epoch,
            "lacking_blobs": missing, "surplus_blobs": surplus,
        });
        convergence::settled(&status)
    };
    with(true, 4, 0, 0).unwrap();
    for (settled, epoch, missing, surplus) in [
        (false, 4, 0, 0),
        (true, 3, 0, 0),
        (true, 4, 1, 0),
        (true, 4, 0, 1),
    ] {
        let error = with(settled, epoch, missing, surplus).unwrap_err();
        assert!(error.to_string().contains("n2 is not repaired"), "{error}");
    }
    let mut drained = healthy_status();
    drained["nodes"][0]["state"] = json!("draining");
    assert!(convergence::settled(&drained).is_err());
    drained["nodes"][0]["slots"] = json!(0);
    convergence::settled(&drained).unwrap();
}

#[test]
fn a_stale_repair_comparison_is_rejected() {
    let mut status = healthy_status();
    status["nodes"][0]["repair"] = json!({
        "settled": true, "settled_epoch": null, "lacking_blobs": 0, "surplus_blobs": 0,
        "look_age_ms": 1500,
    });
    let within = |ms| settled_within(&status, Duration::from_millis(ms));
    within(1500).unwrap();
    let error = within(1499).unwrap_err().to_string();
    assert!(error.contains("n1 last compared"), "{error}");
    settled(&status).unwrap();
}

#[test]
fn each_problem_in_the_status_is_reported() {
    settled(&healthy_status()).unwrap();
    for (pointer, value, expected) in [
        ("/leader", json!(null), "no leader"),
        ("/under_replicated", json!(7), "7 slots"),
        ("/older_epochs", json!(1), "1 older"),
        ("/weaker", json!(["P1: one zone"]), "P1: one zone"),
        ("/nodes", json!([]), "no nodes"),
        ("/nodes/1/state", json!("down"), "n2 is"),
        ("/nodes/1/state", json!("draining"), "n2 is"),
        ("/nodes/0/volume", json!("full"), "volume of n1"),
    ] {
        let mut status = healthy_status();
        *status.pointer_mut(pointer).unwrap() = value;
        let error = settled(&status).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert!(settled(&json!({})).is_err());
}
