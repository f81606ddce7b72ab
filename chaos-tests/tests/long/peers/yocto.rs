//! Protects: Yocto's rows in the manual's client tables are correct.

use weir_chaos_tests::workloads::printed_config::{Tool, check_states, check_states_through_proxy};

#[test]
fn states() {
    check_states("states-yocto", "Yocto, BitBake 2.21", Tool::yocto);
}

#[test]
fn states_through_the_proxy() {
    check_states_through_proxy("states-proxy-yocto", "Yocto, BitBake 2.21", Tool::yocto);
}
