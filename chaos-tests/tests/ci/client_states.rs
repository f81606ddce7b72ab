//! Protects: the tables of clients in the manual are correct. This module checks one row for each
//! protocol, and `long::clients::states` checks the others.

use weir_chaos_tests::workloads::printed_config::{Tool, check_cache_states, check_states};

/// BuildStream needs over a minute to pick up a renewed token, so the long suite tests its daily
/// use.
#[test]
fn buildstream() {
    check_cache_states("states-buildstream", "BuildStream 2.8.2", Tool::buildstream);
}

#[test]
fn recc() {
    check_states("states-recc", "recc 1.4", Tool::recc);
}

#[test]
fn ccache() {
    check_states("states-ccache", "ccache 4.7", |_| Tool::ccache());
}
