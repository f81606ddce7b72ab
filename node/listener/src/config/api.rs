//! Limits of the client port (`[api]`). No limit can be switched off.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use weir_core::{
    memory::{self, MemoryShares},
    types::units::deserialize::{bytes, seconds},
};
use weir_net::http2::WindowBudget;
use weir_replication::chunking::{ChunkingConfig, MAX_CHUNK_BYTES};

/// The batch size that is announced to clients, for uploads and reads. A gRPC client accepts
/// messages of up to 4 MiB, and each blob adds about 90 bytes of overhead. This leaves 1 MiB for
/// that, which is enough if the blobs of a full batch average 300 bytes or more. A lower limit would
/// cost more requests, a higher one would exclude smaller blobs.
pub const ANNOUNCED_BATCH_BYTES: u64 = 3 << 20;

/// The upper bound of `api.closure_digests`. It corresponds to a manifest of 60 MB, which each
/// fetch that checks the closure holds in memory.
pub const MAX_CLOSURE_DIGESTS: usize = 1_500_000;

/// The `[api]` section of `weir.toml`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiConfig {
    /// The size of the largest accepted blob, which is announced to clients. A larger upload is
    /// rejected at its first message. A node announces no more than its own store can hold.
    #[serde(deserialize_with = "bytes")]
    pub max_blob_bytes: u64,
    /// Maximum total size of the blobs in one BatchUpdateBlobs request. It is larger than the
    /// announced 3 MiB, since some clients do not query the limit.
    #[serde(deserialize_with = "bytes")]
    pub max_batch_bytes: u64,
    /// The size of the largest action result that is stored, and of the largest Directory that
    /// GetTree sends. Each is one message, and many clients accept at most 4 MiB unless they are
    /// configured for more. The default is 16 MiB, about 100,000 output files, and goes down to 4
    /// MiB under a low memory limit.
    #[serde(deserialize_with = "bytes")]
    pub max_result_bytes: u64,
    /// The memory budget in bytes for the requests of all clients. Responses get a second budget of
    /// the same size. Each byte of a request counts four times, since it is also sent to other
    /// nodes, and their requests are received here. Other shares of the memory limit scale with it
    /// ([`MemoryShares`]). From 4 MiB to 4 GiB; by default a sixteenth of the limit, up to 512 MiB.
    #[serde(deserialize_with = "bytes")]
    pub memory_bytes: u64,
    /// A fixed flow control window for uploads: the number of bytes that a client may send per
    /// round trip, from 64 KiB to 32 MiB. With the default, 0, the window grows with the round-trip
    /// time, using at most half of `memory_bytes`.
    #[serde(deserialize_with = "bytes")]
    pub upload_window_bytes: u64,
    /// Maximum time that a call waits for its part of `memory_bytes` before it fails with
    /// RESOURCE_EXHAUSTED. Keep it as long as the clients' own timeout, which is usually 60 s,
    /// because BuildStream interprets that code as a full cache and skips the artifact.
    #[serde(deserialize_with = "seconds")]
    pub overload_patience_seconds: u64,
    /// The stall timeout. A call is ended if its client sends nothing for this long in the middle
    /// of a request, or reads nothing of its response. The total time of a call is not limited,
    /// since slow links may take hours.
    #[serde(deserialize_with = "seconds")]
    pub stall_seconds: u64,
    /// Maximum number of concurrent calls per identity, or per address for anonymous callers. Each
    /// call takes some memory while it waits. Raise it for a large build farm that uses a single
    /// token.
    pub calls_per_caller: usize,
    /// How long an interrupted upload can be resumed under the same resource name. Afterwards it is
    /// discarded.
    #[serde(deserialize_with = "seconds")]
    pub resume_seconds: u64,
    /// Maximum number of interrupted uploads that can be resumed. Beyond it, the oldest is
    /// discarded.
    pub resume_uploads: usize,
    /// Maximum total size of the interrupted uploads, which take disk space on the owners. Beyond
    /// it, the oldest is discarded.
    #[serde(deserialize_with = "bytes")]
    pub resume_bytes: u64,
    /// Enables deduplication of large uploads by content-defined chunking, and the SplitBlob and
    /// SpliceBlob calls. A node can read chunked blobs regardless of this setting.
    pub chunking: bool,
    /// Uploads above this size are chunked. At least 1 MiB.
    #[serde(deserialize_with = "bytes")]
    pub chunk_above_bytes: u64,
    /// The number of bytes to read and discard from a ByteStream upload that is rejected or already
    /// present, before responding. This is needed only behind a proxy that turns an early response
    /// into an error and adds no `X-Forwarded-For`, `Forwarded` or `Via` header, or for Buildbarn
    /// with `enableCompression`.
    #[serde(deserialize_with = "bytes")]
    pub drain_bytes: u64,
    /// Whether to announce zstd compression for transfers to and from clients. Some clients use it
    /// as soon as it is announced. Downloads cost little, since stored frames are sent as they are,
    /// but uploads have to be decompressed. Use the same value on all nodes, since a client queries
    /// the capabilities of only one. Compressed requests are served even if compression is not
    /// announced. It also enables gzip for downloads over slow links.
    pub compression: bool,
    /// Maximum number of blobs in the closure of one ref, at most 1,500,000. A push with more is
    /// rejected. A fetch that checks the closure reads 40 bytes for each blob.
    pub closure_digests: usize,
    /// Maximum total size of the Directory and Tree messages in one closure or action result. It
    /// also limits those that all pushes together hold in memory.
    #[serde(deserialize_with = "bytes")]
    pub closure_directory_bytes: u64,
    /// Maximum nesting depth of directories. Each level costs a round trip to the owners.
    pub closure_depth: usize,
    /// How long a closure that was found complete is not checked again. This is capped at a quarter
    /// of the lease that the check renewed. With 0, every fetch checks the closure.
    #[serde(deserialize_with = "seconds")]
    pub closure_trust_seconds: u64,
    /// Maximum number of closures that are built concurrently. Other pushes wait. Each closure may
    /// take about 100 bytes of memory for each of `closure_digests`.
    pub closures_at_once: usize,
    /// Whether the client ports serve the web pages below `/ui/`, and `weir ref files`, `log`,
    /// `get` and `diff`. These let anybody who may pull in an instance list its artifacts.
    pub browsing: bool,
    /// Whether to record a log of recent builds for the web pages, in at most 16 MiB of memory and
    /// disk.
    pub record_builds: bool,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self::within(memory::detected_limit())
    }
}

impl ApiConfig {
    /// Returns the default settings for a node with a memory limit of `limit` bytes.
    pub fn within(limit: u64) -> Self {
        Self {
            max_blob_bytes: 64 << 30,
            max_batch_bytes: 64 << 20,
            // A byte of an update counts 32 times in the budget, since it is decoded into lists.
            max_result_bytes: (limit.saturating_sub(256 << 20) / 128).clamp(4 << 20, 16 << 20),
            memory_bytes: memory::default_request_bytes(limit),
            upload_window_bytes: 0,
            overload_patience_seconds: 60,
            stall_seconds: 60,
            calls_per_caller: 16_384,
            resume_seconds: 50,
            resume_uploads: 64,
            resume_bytes: 4 << 30,
            chunking: true,
            chunk_above_bytes: 16 << 20,
            drain_bytes: 0,
            compression: true,
            closure_digests: 1_000_000,
            closure_directory_bytes: 256 << 20,
            closure_depth: 1_000,
            closure_trust_seconds: 900,
            closures_at_once: 8,
            browsing: true,
            record_builds: true,
        }
    }

    /// Returns how this process's memory limit is divided into shares.
    pub fn memory_shares(&self) -> MemoryShares {
        MemoryShares::of_process(self.memory_bytes)
    }

    /// Returns the settings of the chunking layer.
    #[must_use]
    pub fn chunking_config(&self) -> ChunkingConfig {
        ChunkingConfig {
            above_bytes: self.chunking.then_some(self.chunk_above_bytes),
            // The layer uses another quarter of this amount to work ahead.
            memory_bytes: self.memory_shares().chunking / 5 * 4,
        }
    }

    /// Returns the memory budget for enlarged flow control windows, of both clients and nodes.
    #[must_use]
    pub fn window_budget(&self) -> WindowBudget {
        WindowBudget::new(self.memory_shares().windows)
    }

    /// Returns the key and the expected range of every value that would disable a limit or reject
    /// every request.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        const DAY_SECONDS: u64 = 86_400;
        let closure_digests = self.closure_digests as u64;
        let ranges = [
            ("api.max_blob_bytes", self.max_blob_bytes, 1 << 20, 1 << 50),
            (
                "api.chunk_above_bytes",
                self.chunk_above_bytes,
                MAX_CHUNK_BYTES,
                1 << 50,
            ),
            // The minimum is the announced batch size.
            (
                "api.max_batch_bytes",
                self.max_batch_bytes,
                ANNOUNCED_BATCH_BYTES,
                1 << 30,
            ),
            // A page of GetTree has up to 3 MiB.
            (
                "api.max_result_bytes",
                self.max_result_bytes,
                3 << 20,
                256 << 20,
            ),
            ("api.memory_bytes", self.memory_bytes, 4 << 20, 4 << 30),
            // The minimum is HTTP/2's initial window. The maximum still leaves a connection 63
            // streams.
            (
                "api.upload_window_bytes",
                self.upload_window_bytes,
                if self.upload_window_bytes == 0 {
                    0
                } else {
                    64 << 10
                },
                32 << 20,
            ),
            (
                "api.overload_patience_seconds",
                self.overload_patience_seconds,
                1,
                DAY_SECONDS,
            ),
            ("api.stall_seconds", self.stall_seconds, 1, DAY_SECONDS),
            (
                "api.calls_per_caller",
                self.calls_per_caller as u64,
                1,
                1 << 24,
            ),
            (
                "api.closure_digests",
                closure_digests,
                1,
                MAX_CLOSURE_DIGESTS as u64,
            ),
            (
                "api.closure_directory_bytes",
                self.closure_directory_bytes,
                1,
                // Enough for the largest closure to consist of directories of 4 KiB each.
                6 << 30,
            ),
            ("api.closure_depth", self.closure_depth as u64, 1, 1_000_000),
            (
                "api.closures_at_once",
                self.closures_at_once as u64,
                1,
                1_000,
            ),
        ];
        let outside = ranges
            .into_iter()
            .filter(|(_, value, min, max)| !(min..=max).contains(&value));
        outside
            .map(|(key, value, min, max)| (key, format!("{value}: expected {min} to {max}")))
            .collect()
    }

    pub(crate) fn overload_timeout(&self) -> Duration {
        Duration::from_secs(self.overload_patience_seconds)
    }

    pub(crate) fn stall(&self) -> Duration {
        Duration::from_secs(self.stall_seconds)
    }

    pub fn closure_trust(&self) -> Duration {
        Duration::from_secs(self.closure_trust_seconds)
    }

    pub fn resume(&self) -> Duration {
        Duration::from_secs(self.resume_seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_may_name_some_limits_and_no_unknown_ones() {
        let config: ApiConfig = toml::from_str("stall_seconds = 5").unwrap();
        assert_eq!(config.stall(), Duration::from_secs(5));
        assert_eq!(config.resume(), ApiConfig::default().resume());
        assert!(toml::from_str::<ApiConfig>("stal_seconds = 5").is_err());
    }

    #[test]
    fn the_default_memory_budget_follows_the_limit_and_a_configured_one_does_not() {
        for (limit_mib, budget_mib, result_mib) in
            [(128, 4, 4), (2_048, 124, 14), (65_536, 512, 16)]
        {
            let config = ApiConfig::within(limit_mib << 20);
            assert_eq!(
                (config.memory_bytes, config.max_result_bytes),
                (budget_mib << 20, result_mib << 20)
            );
            assert_eq!(config.faults(), []);
        }
        let config: ApiConfig = toml::from_str("memory_bytes = '4GiB'").unwrap();
        assert_eq!(config.memory_bytes, 4 << 30);
    }

    #[test]
    fn no_limit_may_be_switched_off() {
        assert_eq!(ApiConfig::default().faults(), []);
        for key in [
            "max_blob_bytes",
            "max_batch_bytes",
            "max_result_bytes",
            "memory_bytes",
            "overload_patience_seconds",
            "stall_seconds",
            "closure_digests",
            "closure_directory_bytes",
            "closure_depth",
            "closures_at_once",
        ] {
            let config: ApiConfig = toml::from_str(&format!("{key} = 0")).unwrap();
            let [(found, message)] = &config.faults()[..] else {
                panic!("{key} = 0 has one fault, not {:?}", config.faults());
            };
            assert_eq!(*found, format!("api.{key}"));
            assert!(message.contains("0: expected"), "{message}");
        }
        // Settings that are not limits may be 0.
        let without = "resume_uploads = 0\nclosure_trust_seconds = 0\ndrain_bytes = 0";
        let config: ApiConfig = toml::from_str(without).unwrap();
        assert_eq!(config.faults(), []);
    }
}
