//! Protects: the manual's client tables are correct, in the rows that `ci::client_states` does not
//! cover.

use weir_chaos_tests::workloads::{
    bazel::Version,
    printed_config::{Tool, check_states},
};

#[test]
fn buildstream() {
    check_states(
        "states-buildstream-all",
        "BuildStream 2.8.1",
        Tool::buildstream,
    );
}

#[test]
fn executor() {
    check_states(
        "states-executor",
        "BuildStream with `--executor`",
        Tool::buildstream_with_executor,
    );
}

#[test]
fn bazel_9() {
    check_states("states-bazel_9", "Bazel 9.0.0", |it| {
        Tool::bazel(it, Version::Nine)
    });
}

#[test]
fn bazel_7() {
    check_states("states-bazel_7", "Bazel 7.7.1", |it| {
        Tool::bazel(it, Version::Seven)
    });
}

#[test]
fn pants() {
    check_states("states-pants", "Pants 2.17.1", Tool::pants);
}

#[test]
fn moon() {
    check_states("states-moon", "moon 2.5.5", Tool::moon);
}

#[test]
fn sccache() {
    check_states("states-sccache", "sccache 0.16.0", Tool::sccache);
}

#[test]
fn gradle() {
    check_states("states-gradle", "Gradle 9.3.1", Tool::gradle);
}

#[test]
fn turborepo() {
    check_states("states-turborepo", "Turborepo 2.11.14", Tool::turborepo);
}

#[test]
fn nx() {
    check_states("states-nx", "Nx 24.1.1", Tool::nx);
}

#[test]
fn nix() {
    check_states("states-nix", "Nix 2.34", Tool::nix);
}
