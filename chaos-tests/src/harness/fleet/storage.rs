//! How nodes store their blobs: metrics, the progress of compression, and chunk lists.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::Fleet;
use crate::{harness::wait::until, workloads::load::content::Digest};

/// Timeout for an idle node to compress everything, on a busy machine.
const COMPRESSION_TIMEOUT: Duration = Duration::from_secs(300);

impl Fleet {
    /// Returns the sum of a node's series with this name whose labels contain `label`. Fails if
    /// there is no such series.
    pub fn metric(&self, number: usize, name: &str, label: &str) -> Result<f64> {
        let (_, page) = self.get(number, "/metrics")?;
        let series = page.lines().filter_map(|line| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            let is_same_name = labels.is_empty() || labels.starts_with('{');
            (is_same_name && labels.contains(label)).then(|| value.parse::<f64>().ok())?
        });
        let sum = series.reduce(|sum, value| sum + value);
        sum.with_context(|| format!("{} has no {name} {label}", self.node(number).name))
    }

    /// Returns numeric fields from a node's own row in its status.
    fn own_fields<const N: usize>(&self, number: usize, names: [&str; N]) -> Result<[u64; N]> {
        let status = self.status(number)?;
        let row = super::row(&status, &self.node(number).name);
        let mut values = [0; N];
        for (value, name) in values.iter_mut().zip(names) {
            *value = row[name].as_u64().context(format!("no {name} in {row}"))?;
        }
        Ok(values)
    }

    /// Returns the number of bytes that compression saves on a node.
    pub(crate) fn saved_bytes(&self, number: usize) -> Result<u64> {
        let [raw, stored] = self.own_fields(number, ["uncompressed_bytes", "bytes"])?;
        Ok(raw.saturating_sub(stored))
    }

    /// Waits until compression saves more than `bytes` bytes on a node.
    pub fn wait_saved(&self, number: usize, bytes: u64) -> Result<()> {
        let what = format!("{} to save {bytes} bytes", self.node(number).name);
        until(what, COMPRESSION_TIMEOUT, || {
            Ok((self.saved_bytes(number)? > bytes).then_some(()))
        })
    }

    /// Waits until no healthy member has anything left to compress.
    pub fn wait_compressed(&self) -> Result<()> {
        for number in self.healthy() {
            let what = format!("{} to compress its blobs", self.node(number).name);
            until(what, COMPRESSION_TIMEOUT, || {
                let [backlog] = self.own_fields(number, ["uncompressed_backlog_bytes"])?;
                Ok((backlog == 0).then_some(()))
            })?;
        }
        Ok(())
    }

    /// Fails unless these stopped nodes store these blobs as chunks, and none of them whole.
    pub fn ensure_chunked(&self, numbers: &[usize], blobs: &[Digest]) -> Result<()> {
        let held = self.blobs(numbers)?.concat();
        for blob in blobs {
            ensure!(
                held.contains(&blob.chunk_list()),
                "{blob} has no chunk list"
            );
            ensure!(!held.contains(blob), "{blob} is stored whole");
        }
        Ok(())
    }
}
