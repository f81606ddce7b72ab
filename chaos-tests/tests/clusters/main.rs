//! First tier: clusters of real `weir` processes on loopback.
//!
//! These tests need no root, no network and no installed client, and take a few seconds each. Only
//! the modules `slow` need more: the Git history, from which they build the last release, and root.
//! Any other test belongs in `tests/ci` or `tests/long`. Each tier is one binary,
//! because every additional binary takes time to link.

mod access;
mod addresses;
mod chunked_blobs;
mod commands;
mod dev;
mod dry_runs;
mod environment;
mod export;
mod failover;
mod finalization;
mod formats;
mod guard;
mod history;
mod interruptions;
mod joining;
mod leaks;
mod mixed_versions;
mod observability;
mod outbound;
mod pins;
mod proxy;
mod savings;
mod strangers;
mod tasks;
mod tls;
mod unattended;
mod windows;
