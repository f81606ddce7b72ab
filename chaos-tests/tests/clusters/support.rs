//! Support for tests of whole fleets.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use weir_chaos_tests::{
    Trial,
    fleet::{Fleet, Options},
    rng,
};

/// A bound for a hang.
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// Runs a test with a fleet in a testbed. It is skipped where there can be none.
pub(crate) fn in_a_testbed(
    name: &'static str,
    limit: Duration,
    options: Options,
    body: impl FnOnce(&mut Fleet) -> Result<()> + Send + 'static,
) {
    Trial::run(name, limit, move |trial| {
        body(&mut Fleet::in_testbed(trial, options)?)
    });
}

/// Runs a command of `weir` that asks the admin port of a node; returns what it printed.
pub(crate) fn ask(fleet: &Fleet, node: usize, words: &[&str]) -> Result<String> {
    let words = [words, &["--node", &fleet.node(node).admin]].concat();
    fleet.weir(node, &words, COMMAND_LIMIT)
}

/// Incompressible bytes that follow from a seed.
pub(crate) fn sample(seed: u64, len: usize) -> Bytes {
    rng::bytes(seed, len).into()
}
