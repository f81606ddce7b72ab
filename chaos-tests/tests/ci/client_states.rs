//! Protects: the tables of clients in the manual are true. This has one row for each protocol, and
//! `long::clients::states` the others.

use weir_chaos_tests::workloads::printed_config::{Tool, check_cache_states, check_states};

/// A renewed token takes BuildStream over a minute, so its daily use is in the long suite.
#[test]
fn buildstream() {
    check_cache_states("states-buildstream", "BuildStream 2.8.1", Tool::buildstream);
}

#[test]
fn recc() {
    check_states("states-recc", "recc 1.4", Tool::recc);
}

#[test]
fn ccache() {
    check_states("states-ccache", "ccache 4.7", |_| Tool::ccache());
}
