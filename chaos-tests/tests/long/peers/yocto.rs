//! Protects: Yocto's row of the table of clients in the manual is true.

use weir_chaos_tests::workloads::printed_config::{Tool, check_states};

#[test]
fn states() {
    check_states("states-yocto", "Yocto, BitBake 2.19", Tool::yocto);
}
