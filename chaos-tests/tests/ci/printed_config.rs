//! The output of `weir client-config`, pasted unchanged into real tools. Slower tools are in
//! `long::clients::printed_config`.
//!
//! Protects: CI pushes with a token or a certificate; a developer gets hits, pushes nothing and
//! sees no warning.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    workloads::{
        bazel::Version,
        printed_config::{Tool, check_reader_and_writer, check_unsupported_tls},
    },
};

/// Timeout that only a hang reaches. It includes the installation of the tool.
const TIMEOUT: Duration = Duration::from_secs(900);

#[test]
fn buildstream_pulls_and_pushes() {
    Trial::run("printed-bst", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::buildstream(trial)?)
    });
}

#[test]
fn ccache_pulls_and_pushes_in_plain_text() {
    Trial::run("printed-ccache", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::ccache()?)
    });
}

#[test]
fn ccache_compiles_without_a_cache_that_has_tls() {
    Trial::run("printed-ccache-tls", TIMEOUT, |trial| {
        check_unsupported_tls(trial, &Tool::ccache()?)
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn bazel_9_pulls_and_pushes() {
        Trial::run("printed-bazel-9", TIMEOUT, |trial| {
            check_reader_and_writer(trial, &Tool::bazel(trial, Version::Nine)?)
        });
    }
}
