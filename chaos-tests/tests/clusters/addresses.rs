//! Wrong advertised addresses.
//!
//! Protects: a wrong address is rejected when the node joins, or can be corrected afterwards.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    harness::fleet::{Fleet, Options},
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(400);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn the_address_of_another_node_is_rejected_and_a_wrong_address_can_be_corrected() {
    Trial::run("addresses-joining", TIMEOUT, |trial| {
        let options = Options {
            nodes: 1,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let new = fleet.make()?;
        let mut words = fleet.with_config("join", new);
        words.extend(["--node".into(), fleet.node(0).admin.clone()]);
        let wrong = format!("advertise.peer={}", fleet.node(0).peer());
        words.extend(["--set".into(), wrong]);
        fleet.weir_rejected(new, &words, "leads to another node", STEP_TIMEOUT)?;

        // The node joins with one address and starts on another, so the cluster has a wrong one.
        fleet.join(new)?;
        fleet.move_node(new)?;
        fleet.start_node(new)?;
        fleet.wait_settled()
    });
}
