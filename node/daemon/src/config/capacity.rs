//! Limits the maximum blob size that a node announces to what its volume can hold.

use std::{io, path::Path};

use super::{ApiConfig, Config};

impl Config {
    /// Returns the API configuration with `max_blob_bytes` lowered to what this node can store. A
    /// client that did not know this limit would retry forever.
    #[must_use]
    pub(crate) fn api_on_this_volume(&self) -> ApiConfig {
        let volume = volume_bytes(&self.node.data).unwrap_or(u64::MAX);
        let largest = self.store.largest_blob_bytes(volume);
        ApiConfig {
            max_blob_bytes: self.api.max_blob_bytes.min(largest),
            ..self.api.clone()
        }
    }
}

/// Returns the size of the volume that `directory` is on, or would be on once created.
fn volume_bytes(directory: &Path) -> io::Result<u64> {
    let existing = directory.ancestors().find(|path| path.exists());
    // No ancestor of a relative path may exist, in which case the current directory is used.
    let existing = existing.filter(|path| !path.as_os_str().is_empty());
    let stat = rustix::fs::statvfs(existing.unwrap_or(Path::new(".")))?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests {
    use weir_store::Capacity;

    use super::*;

    #[test]
    fn no_blob_is_announced_that_this_node_could_never_hold() {
        let mut config = Config::default();
        config.node.data = "no/such/folder".into();
        config.store.capacity = Capacity::Bytes(1 << 30);
        let largest = config.api_on_this_volume().max_blob_bytes;
        assert!(largest < 1 << 30, "{largest}");
        assert!(largest > 800 << 20, "{largest}");
        config.api.max_blob_bytes = 5 << 20;
        assert_eq!(config.api_on_this_volume().max_blob_bytes, 5 << 20);
    }
}
