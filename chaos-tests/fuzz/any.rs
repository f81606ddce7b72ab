//! Runs the fuzz target that `WEIR_TARGET` names. One binary contains all targets, because separate
//! binaries would each link the whole node.

#![no_main]

use std::{env, sync::LazyLock};

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let name = env::var("WEIR_TARGET").unwrap_or_default();
    let all = [
        weir_archive::fuzzing::TARGETS,
        weir_auth::access::fuzzing::TARGETS,
        weir_raft::fuzzing::TARGETS,
        weir_node::fuzzing::TARGETS,
        weir_listener::listen::fuzzing::TARGETS,
        weir_cache::downloads::fuzzing::TARGETS,
    ];
    let target = all.into_iter().flatten().find(|(known, _)| *known == name);
    target
        .expect("WEIR_TARGET must name a directory in kept/")
        .1
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| TARGET(input));
