//! Wrong advertised addresses.
//!
//! Protects: a wrong address is rejected when the node joins, or can be corrected afterwards.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    harness::fleet::{Fleet, Options},
};

/// Only a test that hangs reaches these timeouts.
const LIMIT: Duration = Duration::from_secs(400);
const STEP_LIMIT: Duration = Duration::from_secs(60);

#[test]
fn an_address_that_leads_to_another_node_is_refused_and_a_wrong_one_can_be_corrected() {
    Trial::run("addresses-joining", LIMIT, |trial| {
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
        fleet.weir_refused(new, &words, "leads to another node", STEP_LIMIT)?;

        // The node joins with one address and starts on another, so the cluster has a wrong one.
        fleet.join(new)?;
        fleet.move_node(new)?;
        fleet.start_node(new)?;
        fleet.wait_settled()
    });
}
