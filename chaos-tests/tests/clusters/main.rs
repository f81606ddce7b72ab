//! Clusters of real processes: commands, members, volumes, real clients, and the rig that
//! they run in.
//!
//! One program, since every program links all that tests use. A
//! [`Trial`](weir_chaos_tests::Trial) runs alone in it, and cargo runs one program after the
//! other: no two clusters share the machine. A test without a `Trial` has to be light.

mod actions;
mod addresses;
mod attacks;
mod backup;
mod bazel;
mod buildstream1;
mod buildstream2;
mod ca_rotation;
mod commands;
mod compatibility;
mod daily_use;
mod dashboard;
mod degraded;
mod dev;
mod divergence;
mod environment;
mod export;
mod fleet;
mod formats;
mod identity;
mod import;
mod joining;
mod key_value;
mod lifecycle;
mod moon;
mod observability;
mod pinned_release;
mod pins;
mod power_cuts;
mod printed_config;
mod purge;
mod recovery;
mod retention;
mod rig;
mod rights;
mod rot;
mod samples;
mod sandboxes;
mod support;
mod tls;
mod traces;
mod true_status;
mod volumes;
