//! Second tier, run by `.ci/run`: slower clusters on loopback, the main real clients, the fault rig
//! and a short chaos selection.
//!
//! Nodes are unoptimised, and several clusters run in parallel. A test that depends on timing
//! belongs in `exclusive`. Put one into a module `long` if it takes more than about 20 seconds of CPU
//! time.

mod access;
mod acme;
mod actions;
mod ageing;
mod apply;
mod archive;
mod backup;
mod bit_flips;
mod browsing;
mod build_counts;
mod build_reserve;
mod buildstream2;
mod ca_rotation;
mod chaos_commands;
mod client_states;
mod clock_skew;
mod daily_use;
mod degraded;
mod dev;
mod diagnostics;
mod divergence;
mod exclusive;
mod failed_builds;
mod fleet;
mod format1;
mod histories;
mod identity;
mod import;
mod lack_of_space;
mod nightly_images;
mod oidc;
mod operating_system;
mod pin_upgrade;
mod printed_config;
mod proxy;
mod purge;
mod purge_chunks;
mod recovery;
mod replaced_values;
mod rot;
mod routes;
mod status;
mod teams;
mod tls;
mod traces;
mod upstream;
mod volumes;
mod wire_bytes;
