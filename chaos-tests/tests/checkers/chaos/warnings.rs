//! Protects: the simulated years excuse a warning only during its own outage.

use weir_chaos_tests::chaos::life::logs::{Outage, Outages};

#[test]
fn a_warning_needs_its_own_outage_at_its_own_time() {
    let time = |text| humantime::parse_rfc3339(text).unwrap();
    let mut outages = Outages::default();
    let period = time("2030-03-01T00:00:00Z")..time("2030-03-10T00:00:00Z");
    outages.record(Outage::NodeDown, period);
    let explains = |day: &str, text: &str| {
        let line = format!("2030-{day}T12:00:00.000001Z  WARN weir: {text}");
        outages.explain(&line).unwrap()
    };
    let peer_is_down = "n3 did not respond: Connection refused";
    assert!(explains("03-05", peer_is_down));
    assert!(!explains("02-27", peer_is_down));
    assert!(!explains("03-20", peer_is_down));
    assert!(explains("02-27", "archiving has failed: timed out"));
    assert!(!explains("03-05", "archiving has failed: access denied"));
    assert!(!explains("03-05", "the disk does not respond"));
}
