//! The output of `weir client-config`, pasted unchanged into the tools that `ci::printed_config`
//! leaves out.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    workloads::{
        bazel::Version,
        printed_config::{
            Tool, check_full_cache, check_full_setup, check_killed_node, check_open_cluster,
            check_reader_and_writer,
        },
    },
};

/// Timeout of a trial, including the installation.
const TIMEOUT: Duration = Duration::from_secs(1_800);

#[test]
fn bazel_7_pulls_and_pushes() {
    Trial::run("printed-bazel-7", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::bazel(trial, Version::Seven)?)
    });
}

#[test]
fn bazel_8_pulls_and_pushes() {
    Trial::run("printed-bazel-8", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::bazel(trial, Version::Eight)?)
    });
}

#[test]
fn every_bazel_builds_after_its_node_is_killed() {
    for version in [Version::Seven, Version::Eight, Version::Nine] {
        Trial::run("printed-bazel-killed", TIMEOUT, move |trial| {
            trial.step(format!("{version:?}"));
            check_killed_node(trial, &Tool::bazel(trial, version)?)
        });
    }
}

#[test]
fn pants_pulls_and_pushes() {
    Trial::run("printed-pants", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::pants(trial)?)
    });
}

#[test]
fn gradle_pulls_and_pushes() {
    Trial::run("printed-gradle", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::gradle(trial)?)
    });
}

#[test]
fn turborepo_pulls_and_pushes_signed_artifacts() {
    Trial::run("printed-turbo", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::turborepo(trial)?)
    });
}

#[test]
fn turborepo_does_not_warn_about_a_full_cache() {
    Trial::run("printed-turbo-full", TIMEOUT, |trial| {
        check_full_cache(trial, &Tool::turborepo(trial)?)
    });
}

#[test]
fn nx_pulls_and_pushes() {
    Trial::run("printed-nx", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::nx(trial)?)
    });
}

#[test]
fn nx_does_not_warn_about_a_full_cache() {
    Trial::run("printed-nx-full", TIMEOUT, |trial| {
        check_full_cache(trial, &Tool::nx(trial)?)
    });
}

#[test]
fn moon_pulls_and_pushes() {
    Trial::run("printed-moon", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::moon(trial)?)
    });
}

#[test]
fn moon_shares_results_with_the_default_workspace_file() {
    Trial::run("printed-moon-open", TIMEOUT, |trial| {
        check_open_cluster(trial, &Tool::moon(trial)?)
    });
}

#[test]
fn sccache_pulls_and_pushes() {
    Trial::run("printed-sccache", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::sccache(trial)?)
    });
}

#[test]
fn recc_pulls_and_pushes() {
    Trial::run("printed-recc", TIMEOUT, |trial| {
        check_reader_and_writer(trial, &Tool::recc(trial)?)
    });
}

#[test]
fn the_full_setup_of_buildstream_survives_a_lost_node() {
    Trial::run("printed-full-setup", TIMEOUT, check_full_setup);
}
