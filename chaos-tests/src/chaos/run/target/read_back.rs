//! Detects lost writes by reading every acknowledged write back after every fault.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use futures::{StreamExt, stream};
use tokio::time::sleep;

use super::{
    journal::printable,
    probe::{self, Probe, Written},
};
use crate::workloads::load::{call_error::CallError, connection::Connection, verify};

/// Number of concurrent reads, low enough not to disturb the cluster's users.
const MAX_CONCURRENT_READS: usize = 8;

/// Time for which one read is retried while the cluster returns neither the data nor a definite
/// miss.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Findings of all read-backs so far.
#[derive(Default)]
pub(super) struct Checked {
    /// The lost writes, by URI.
    pub(super) lost: BTreeMap<String, Lost>,
    pub(super) reads: u64,
    /// Index of the last period after which a read-back completed.
    pub(super) through: Option<usize>,
    /// The reason why the last read-back did not complete.
    pub(super) failure: Option<String>,
}

pub(super) struct Lost {
    /// Index of the period after which the write was first found missing.
    pub(super) period: usize,
    pub(super) written_ms: u64,
    pub(super) reason: String,
}

impl Checked {
    /// Reads each write that is not known to be lost, rotating through the addresses.
    pub(super) async fn check(
        &mut self,
        probe: &Probe,
        urls: &[String],
        period: usize,
    ) -> Result<()> {
        let connections = urls.iter().map(|url| probe.connect(url));
        let connections = connections.collect::<Result<Vec<_>>>()?;
        let mut writes = probe.written();
        writes.retain(|written| !self.lost.contains_key(&written.uri));
        let mut outcomes = stream::iter(writes.iter().zip(period..))
            .map(async |(written, index)| (written, read(&connections, index, written).await))
            .buffer_unordered(MAX_CONCURRENT_READS);
        while let Some((written, outcome)) = outcomes.next().await {
            self.reads += 1;
            match outcome {
                Ok(()) => {}
                Err(rejection) if is_loss(&rejection) => {
                    let lost = Lost {
                        period,
                        written_ms: written.at_ms,
                        reason: printable(rejection),
                    };
                    self.lost.insert(written.uri.clone(), lost);
                }
                Err(rejection) => bail!("cannot read {}: {}", written.uri, printable(rejection)),
            }
        }
        self.through = Some(period);
        Ok(())
    }
}

/// Returns `true` for wrong bytes, or for a miss that a majority has confirmed.
fn is_loss(rejection: &CallError) -> bool {
    rejection.is_absence() || verify::is_wrong_bytes(rejection)
}

async fn read(
    connections: &[Connection],
    mut index: usize,
    written: &Written,
) -> Result<(), CallError> {
    let start = Instant::now();
    loop {
        match probe::read(&connections[index % connections.len()], written).await {
            Err(rejection) if !is_loss(&rejection) && start.elapsed() < RETRY_TIMEOUT => {
                index += 1;
                sleep(RETRY_PAUSE).await;
            }
            outcome => return outcome,
        }
    }
}
