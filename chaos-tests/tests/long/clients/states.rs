//! Protects: the manual's client tables are correct, directly and through `weir proxy`.

use weir_chaos_tests::workloads::{
    bazel::Version,
    printed_config::{Tool, check_states, check_states_through_proxy},
};

/// Defines a module of two tests for each row.
macro_rules! rows {
    ($($test:ident: $row:literal, $install:expr;)*) => {$(
        mod $test {
            use super::*;

            #[test]
            fn directly() {
                check_states(concat!("states-all-", stringify!($test)), $row, $install);
            }

            #[test]
            fn through_the_proxy() {
                let trial = concat!("states-proxy-", stringify!($test));
                check_states_through_proxy(trial, $row, $install);
            }
        }
    )*};
}

rows! {
    buildstream: "BuildStream 2.8.2", Tool::buildstream;
    executor: "BuildStream with `--executor`", Tool::buildstream_with_executor;
    bazel_9: "Bazel 9.0.0", |trial| Tool::bazel(trial, Version::Nine);
    bazel_7: "Bazel 7.7.1", |trial| Tool::bazel(trial, Version::Seven);
    recc: "recc 1.4", Tool::recc;
    pants: "Pants 2.17.1", Tool::pants;
    moon: "moon 2.6.10", Tool::moon;
    ccache: "ccache 4.7", |_| Tool::ccache();
    sccache: "sccache 0.16.0", Tool::sccache;
    gradle: "Gradle 9.3.1", Tool::gradle;
    turborepo: "Turborepo 2.11.19", Tool::turborepo;
    nx: "Nx 24.2.1", Tool::nx;
    nix: "Nix 2.34", Tool::nix;
}
