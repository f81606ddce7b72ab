//! The failover rehearsal, and the view of applied state that the checks of `chaos` rely on.

mod rehearsal;

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    harness::fleet::{Fleet, Options},
};

/// The comparison of nodes would miss differences in any state that this view omits.
#[test]
fn the_applied_state_of_a_node_shows_refs_pins_settings_and_access_rules() {
    Trial::run("applied-state", Duration::from_secs(300), |trial| {
        let options = Options {
            nodes: 1,
            ..Options::default()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let before = fleet.applied_state(0)?;
        let uri = fleet.change_state(0)?;
        let after = fleet.applied_state(0)?;
        let changed: Vec<_> = after.difference(&before).collect();
        let [access, pushed, setting] = changed[..] else {
            panic!("{changed:#?}");
        };
        assert!(access.starts_with("access") && access.contains(&uri));
        assert!(pushed.contains("pin: Some") && pushed.contains("revision: "));
        assert!(setting.contains("scrub.every"), "{setting}");
        Ok(())
    });
}
