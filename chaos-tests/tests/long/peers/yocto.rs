//! Protects: Yocto's rows in the manual's client tables are correct.

use weir_chaos_tests::workloads::printed_config::{Tool, check_states};

#[test]
fn states() {
    check_states("states-yocto", "Yocto, BitBake 2.19", Tool::yocto);
}
