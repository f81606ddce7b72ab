//! Protects: Yocto's rows of the tables of clients in the manual are true.

use weir_chaos_tests::workloads::printed_config::{Tool, check_states};

#[test]
fn states() {
    check_states("states-yocto", "Yocto, BitBake 2.19", Tool::yocto);
}
