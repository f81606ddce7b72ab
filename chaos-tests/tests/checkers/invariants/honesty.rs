//! Protects: the checker detects a status or metrics that omit a fault.

use serde_json::json;
use weir_chaos_tests::checkers::invariants::honesty::{Broken, check_metrics, check_status};

#[test]
fn a_status_that_omits_a_fault_is_rejected() {
    let status = json!({
        "leader": "n1",
        "weaker": ["5 of 16384 slots miss an owner: 1 down (n2)", "the volume of n3 is not in use",
            "n4 rejects uploads: no space"],
        "nodes": [
            { "name": "n1", "state": "active", "volume": "ok" },
            { "name": "n2", "state": "down", "volume": "unknown" },
            { "name": "n3", "state": "active", "volume": "fenced" },
            { "name": "n4", "state": "active", "volume": "refusing" },
        ],
    });
    let down = |name: &str| Broken {
        down: vec![name.into()],
        ..Broken::default()
    };
    let fenced = |name: &str| Broken {
        fenced: vec![name.into()],
        ..Broken::default()
    };
    let full = |name: &str| Broken {
        full: vec![name.into()],
        ..Broken::default()
    };
    let no_quorum = Broken {
        no_quorum: true,
        ..Broken::default()
    };
    check_status(&status, &down("n2")).unwrap();
    check_status(&status, &fenced("n3")).unwrap();
    check_status(&status, &full("n4")).unwrap();
    let mut endless = status.clone();
    endless["promises"] = json!([{ "promise": "P2", "what": "n2 down", "until": "" }]);
    assert!(check_status(&endless, &down("n2")).is_err());
    for unreported in [
        down("n1"),
        down("n9"),
        fenced("n1"),
        full("n1"),
        full("n3"),
        no_quorum,
    ] {
        assert!(
            check_status(&status, &unreported).is_err(),
            "{unreported:?}"
        );
    }
}

#[test]
fn metrics_that_omit_a_fault_are_rejected() {
    let broken = |count: usize| Broken {
        down: vec!["n".into(); count],
        ..Broken::default()
    };
    let metrics = "# TYPE weir_members gauge\nweir_members{state=\"down\"} 1\n\
        weir_promise_weaker{promise=\"P1\"} 0\nweir_promise_weaker{promise=\"P2\"} 2\n";
    check_metrics(metrics, &broken(1)).unwrap();
    assert!(check_metrics(metrics, &broken(2)).is_err());
    assert!(check_metrics(&metrics.replace("\"} 2", "\"} 0"), &broken(0)).is_err());
    assert!(check_metrics("", &broken(0)).is_err());
}
