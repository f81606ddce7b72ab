//! The `[store]` section of weir.toml.

use serde::{Deserialize, Serialize};
use weir_core::types::units::deserialize::bytes;

use crate::{capacity::Capacity, error::OpenError};

/// Settings of the blob store on this node's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreConfig {
    /// The space that the store may use on its volume, including blobs and overhead. Either a
    /// percentage such as `"90%"`, which is the default and grows with the volume, or a size such
    /// as `"500GiB"`. It must be at least 8 times `segment_bytes`. When it is used up, the least
    /// recently used blobs are evicted; if all blobs are leased, uploads are rejected. If the
    /// volume has less space than this, the store limits itself to what is available.
    pub capacity: Capacity,

    /// The durability of an acknowledged upload. With the default, `"fsync"`, its bytes survive a
    /// power cut. `"os"` acknowledges an upload once the operating system has the bytes. That is
    /// faster on slow disks, but a power cut loses the last seconds of acknowledged uploads, so use
    /// it only for caches whose loss merely costs time.
    pub durability: Durability,

    /// The size of a segment, the file in which small blobs (up to 1 MiB) are stored together.
    /// Default: 64 MiB; at least 4 KiB. Smaller segments free space in smaller steps. A store has
    /// at most 16 million segments. On a volume that is too small for eight segments, the size is
    /// reduced.
    #[serde(deserialize_with = "bytes")]
    pub segment_bytes: u64,

    /// Whether blobs are compressed in the background. Default: `true`. With `false`, blobs that
    /// are already compressed stay compressed.
    pub compression: bool,
}

/// How durable an upload is when it is acknowledged. See [`StoreConfig::durability`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    Fsync,
    Os,
}

/// Minimum segment size. A segment must hold a few records to be worth a file.
const SEGMENT_BYTES_MIN: u64 = 4 << 10;

/// Maximum segment size. Offsets are 32-bit counts of 8-byte units.
const SEGMENT_BYTES_MAX: u64 = 16 << 30;

/// Maximum number of segments, since each takes an inode and some memory. With the default segment
/// size this is 1 PiB.
const SEGMENTS_MAX: u64 = 1 << 24;

/// Minimum number of segments that the capacity must hold. Some are reserved, and with fewer than
/// eight, eviction would have too few to choose from.
const SEGMENTS_MIN: u64 = 8;

/// The number of segments' worth of space that is reserved for the active segment and for blobs
/// that survive an eviction.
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
    /// Validates the settings. The error names the invalid key.
    pub fn check(&self) -> Result<(), OpenError> {
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            return Err(OpenError::Config(format!(
                "store.segment_bytes is {}, expected {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}",
                self.segment_bytes
            )));
        }
        match self.capacity {
            Capacity::Bytes(bytes) => self.check_capacity(bytes),
            // A percentage is fitted to the volume when the store is opened.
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

    /// Returns these settings adjusted to a volume of `volume_bytes`. A percentage capacity is
    /// never rejected, because the volume may have changed long before the restart that would then
    /// fail.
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
        if fitting < self.segment_bytes {
            1 << fitting.max(SEGMENT_BYTES_MIN).ilog2()
        } else {
            self.segment_bytes
        }
    }

    /// Returns the maximum capacity in bytes that the segment size allows, regardless of the
    /// volume.
    pub(crate) fn capacity_max(&self) -> u64 {
        self.segment_bytes.saturating_mul(SEGMENTS_MAX)
    }

    /// Returns the number of bytes that are reserved and not available to uploads.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        SEGMENTS_FREE * self.segment_bytes
    }

    /// Returns the size of the largest blob that an empty store accepts on a volume of
    /// `volume_bytes`, ignoring the space for its checksums.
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
        for (text, reason) in [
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
            assert!(error.contains(reason), "{error}");
        }
        assert!(toml::from_str::<StoreConfig>("segment_size = 1").is_err());
        assert!(toml::from_str::<StoreConfig>("durability = \"no\"").is_err());
        let os: StoreConfig = toml::from_str("durability = \"os\"").unwrap();
        assert_eq!(os.durability, Durability::Os);
    }
}
