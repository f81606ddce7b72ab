//! The `[store]` section of weir.toml.

use serde::{Deserialize, Serialize};
use weir_core::types::units::deserialize::bytes;

use crate::{capacity::Capacity, error::OpenError};

/// Settings of the blob store on this node's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreConfig {
    /// Space that the store may take on its volume, blobs and overhead together: a share
    /// such as `"90%"`, which is the default and grows with the volume, or a size such as
    /// `"500GiB"`. At least 8 times `segment_bytes`. Past it the blobs used least recently
    /// are evicted; when all are leased, uploads are refused. If the volume has less space
    /// than this, the store keeps to what the volume has.
    #[serde(alias = "capacity_bytes")]
    pub capacity: Capacity,

    /// Durability of an upload that was answered. Default: `"fsync"`, its bytes
    /// survive a power cut. `"os"` answers once the operating system has them:
    /// faster on slow disks, but a power cut loses the last seconds of uploads that
    /// were acknowledged. For caches whose loss only costs time.
    pub durability: Durability,

    /// Bytes of one segment, the file that small blobs (up to 1 MiB) share.
    /// Default: 64 MiB; at least 4 KiB. Smaller ones free space in smaller
    /// steps. A store has at most 16 million of them. On a volume too small for
    /// eight, they are made smaller.
    #[serde(deserialize_with = "bytes")]
    pub segment_bytes: u64,

    /// Whether blobs are compressed in the background. Default: `true`. With `false`, those that
    /// are compressed stay so.
    pub compression: bool,
}

/// See [`StoreConfig::durability`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    Fsync,
    Os,
}

/// Smallest segment: it must hold a few records to be worth its file.
const SEGMENT_BYTES_MIN: u64 = 4 << 10;

/// Largest segment: offsets are 32-bit numbers of 8-byte units.
const SEGMENT_BYTES_MAX: u64 = 16 << 30;

/// Most segments: each takes an inode and some memory. 1 PiB of the default size.
const SEGMENTS_MAX: u64 = 1 << 24;

/// Fewest segments. Some are kept free; below eight the rest is too little to choose from.
const SEGMENTS_MIN: u64 = 8;

/// Segments of space that are kept free: for the active one and for blobs that
/// survive an eviction.
const SEGMENTS_FREE: u64 = 2;

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            capacity: Capacity::default(),
            durability: Durability::Fsync,
            segment_bytes: 64 << 20,
            compression: true,
        }
    }
}

impl StoreConfig {
    /// Validates the values; errors name the key.
    pub fn check(&self) -> Result<(), OpenError> {
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            return Err(OpenError::Config(format!(
                "store.segment_bytes is {}, expected {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}",
                self.segment_bytes
            )));
        }
        match self.capacity {
            Capacity::Bytes(bytes) => self.check_capacity(bytes),
            // Fitted to the volume when the store is opened.
            Capacity::Percent(_) => Ok(()),
        }
    }

    /// Checks a capacity that is given in bytes.
    fn check_capacity(&self, bytes: u64) -> Result<(), OpenError> {
        let expected = if bytes / SEGMENTS_MIN < self.segment_bytes {
            format!("at least {SEGMENTS_MIN}")
        } else if bytes > self.capacity_max() {
            format!("at most {SEGMENTS_MAX}")
        } else {
            return Ok(());
        };
        Err(OpenError::Config(format!(
            "store.capacity is {bytes}, expected {expected} times store.segment_bytes ({})",
            self.segment_bytes
        )))
    }

    /// The settings for a volume of this size. A share of a volume is never rejected: the volume
    /// may have changed long before the restart that would fail.
    pub(crate) fn fitted_to(self, volume_bytes: u64) -> Self {
        let segment_bytes = self.segment_bytes_on(volume_bytes);
        if segment_bytes < self.segment_bytes {
            tracing::warn!(
                segment_bytes,
                "the volume is too small for store.segment_bytes; using smaller segments"
            );
        }
        if self.capacity.on(volume_bytes) > self.capacity_max() {
            tracing::warn!(
                capacity = self.capacity_max(),
                "the store uses only a part of its share of the volume; raise store.segment_bytes"
            );
        }
        Self {
            segment_bytes,
            ..self
        }
    }

    fn segment_bytes_on(&self, volume_bytes: u64) -> u64 {
        let fitting = self.capacity.on(volume_bytes) / SEGMENTS_MIN;
        match fitting < self.segment_bytes {
            true => 1 << fitting.max(SEGMENT_BYTES_MIN).ilog2(),
            false => self.segment_bytes,
        }
    }

    /// The largest capacity in bytes, whatever the volume has.
    pub(crate) fn capacity_max(&self) -> u64 {
        self.segment_bytes.saturating_mul(SEGMENTS_MAX)
    }

    /// Bytes kept free of what clients store.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        SEGMENTS_FREE * self.segment_bytes
    }

    /// The largest blob that an empty store would take on a volume of this size, but for
    /// its checksums.
    #[must_use]
    pub fn largest_blob_bytes(&self, volume_bytes: u64) -> u64 {
        let capacity = self.capacity.on(volume_bytes).min(volume_bytes);
        capacity.saturating_sub(SEGMENTS_FREE * self.segment_bytes_on(volume_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_cannot_work_are_refused_by_name() {
        assert!(StoreConfig::default().check().is_ok());
        for (text, why) in [
            ("segment_bytes = 100", "store.segment_bytes is 100"),
            ("capacity = 1000", "store.capacity is 1000"),
            ("capacity = 0", "store.capacity is 0"),
            (
                "capacity = \"1TiB\"\nsegment_bytes = 4096",
                "expected at most 16777216 times",
            ),
        ] {
            let config: StoreConfig = toml::from_str(text).unwrap();
            let error = config.check().unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
        assert!(toml::from_str::<StoreConfig>("segment_size = 1").is_err());
        assert!(toml::from_str::<StoreConfig>("durability = \"no\"").is_err());
        let os: StoreConfig = toml::from_str("durability = \"os\"").unwrap();
        assert_eq!(os.durability, Durability::Os);
    }
}
