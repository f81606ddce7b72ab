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

/// Upper bound of `api.closure_digests`: a manifest of 60 MB, which each fetch that
/// checks it holds in memory.
pub const MAX_CLOSURE_DIGESTS: usize = 1_500_000;

/// The `[api]` section of `weir.toml`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiConfig {
    /// Size of the largest accepted blob, which is announced to clients. A larger
    /// upload is refused at its first message. A node announces no more than its own
    /// store can hold.
    #[serde(deserialize_with = "bytes")]
    pub max_blob_bytes: u64,
    /// Most bytes of blobs in one BatchUpdateBlobs. More than the announced 3 MiB, since
    /// some clients do not ask for the limit.
    #[serde(deserialize_with = "bytes")]
    pub max_batch_bytes: u64,
    /// Size of the largest action result that is stored, and of the largest Directory that
    /// GetTree sends. Each is one message, and many clients receive at most 4 MiB unless they are
    /// configured for more. By default 16 MiB, some 100,000 output files, or down to 4 MiB under
    /// a low memory limit.
    #[serde(deserialize_with = "bytes")]
    pub max_result_bytes: u64,
    /// Memory budget for the requests of all clients, in bytes, and as much again for
    /// responses. A byte of a request counts four times, since it is also sent to other
    /// nodes, and theirs are received here. Other shares of the memory limit follow it
    /// ([`MemoryShares`]). From 4 MiB to 4 GiB; by default a sixteenth of the limit, up to 512 MiB.
    #[serde(deserialize_with = "bytes")]
    pub memory_bytes: u64,
    /// Fixed flow control window of an upload: the bytes that its client may send in each round
    /// trip, 64 KiB to 32 MiB. By default 0: the window grows with the distance, within half of
    /// `memory_bytes`.
    #[serde(deserialize_with = "bytes")]
    pub upload_window_bytes: u64,
    /// Longest wait of a call for its part of `memory_bytes`; then the answer is
    /// RESOURCE_EXHAUSTED. Keep it as long as clients wait, which is mostly 60 s:
    /// BuildStream takes that code for a full cache and skips the artifact.
    #[serde(deserialize_with = "seconds")]
    pub overload_patience_seconds: u64,
    /// Stall timeout: a call ends if its client sends nothing for so long in the middle of
    /// a request, or takes nothing of its response. Its total time is not limited: slow links may take hours.
    #[serde(deserialize_with = "seconds")]
    pub stall_seconds: u64,
    /// Limit of the calls under way of one identity, or without credentials of one address.
    /// Each takes some memory while it waits. Raise it for a large farm with a single token.
    pub calls_per_caller: usize,
    /// Time in which an interrupted upload can be resumed under the same resource name.
    /// Afterwards it is dropped.
    #[serde(deserialize_with = "seconds")]
    pub resume_seconds: u64,
    /// Limit of interrupted uploads; beyond it the oldest is dropped.
    pub resume_uploads: usize,
    /// Limit of the bytes of all interrupted uploads; beyond it the oldest is dropped.
    /// They take disk space on the owners.
    #[serde(deserialize_with = "bytes")]
    pub resume_bytes: u64,
    /// Deduplication of large uploads by content-defined chunking, and the SplitBlob and SpliceBlob
    /// calls. A node reads chunked blobs whatever this says.
    pub chunking: bool,
    /// Uploads above this size are chunked. At least 1 MiB.
    #[serde(deserialize_with = "bytes")]
    pub chunk_above_bytes: u64,
    /// Bytes to read and discard from a ByteStream upload that is rejected or already present,
    /// before the response. Needed only behind a proxy that turns an early response into an error,
    /// and that adds no `X-Forwarded-For`, `Forwarded` or `Via` header; or for Buildbarn with
    /// `enableCompression`.
    #[serde(deserialize_with = "bytes")]
    pub drain_bytes: u64,
    /// Compression by zstd on the way to clients and from them: `true` announces it, and some
    /// clients use it as soon as it is. Downloads cost little, since stored frames are sent as
    /// they are; uploads have to be decompressed. Use the same on all nodes, since a client asks
    /// one of them for all. What a client compresses or wants compressed without that is served
    /// all the same.
    pub compression: bool,
    /// Limit of blobs in the closure of one ref, 1,500,000 at most; a push with more is
    /// refused. A fetch that checks the closure reads 40 bytes for each.
    pub closure_digests: usize,
    /// Limit of the bytes of Directory and Tree messages in one closure or action result, and of
    /// those that all pushes together hold in memory.
    #[serde(deserialize_with = "bytes")]
    pub closure_directory_bytes: u64,
    /// Limit of the nesting of directories. Each level is a round trip to the owners.
    pub closure_depth: usize,
    /// Time for which a complete closure is not checked again; never more than a quarter
    /// of the lease that the check renewed. 0 checks at every fetch.
    #[serde(deserialize_with = "seconds")]
    pub closure_trust_seconds: u64,
    /// Limit of closures that are built at once; other pushes wait. Each may take some
    /// 100 bytes of memory for each of `closure_digests`.
    pub closures_at_once: usize,
    /// Serve the web pages below `/ui/`, and `weir ref files`, `log`, `get` and `diff`, on the client
    /// ports. With them, whoever may pull in an instance can list its artifacts.
    pub browsing: bool,
    /// Keep a log of recent builds for the web pages, in at most 16 MiB of memory and disk.
    pub record_builds: bool,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self::within(memory::detected_limit())
    }
}

impl ApiConfig {
    /// The defaults under a memory limit.
    #[doc(hidden)]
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

    /// The shares of the memory limit of this process.
    #[doc(hidden)]
    pub fn memory_shares(&self) -> MemoryShares {
        MemoryShares::of_process(self.memory_bytes)
    }

    /// The settings of the chunking layer.
    #[must_use]
    pub fn chunking_config(&self) -> ChunkingConfig {
        ChunkingConfig {
            above_bytes: self.chunking.then_some(self.chunk_above_bytes),
            // It takes a quarter as much again to work ahead.
            memory_bytes: self.memory_shares().chunking / 5 * 4,
        }
    }

    /// Memory for wide flow control windows, of clients and nodes.
    #[must_use]
    pub fn window_budget(&self) -> WindowBudget {
        WindowBudget::new(self.memory_shares().windows)
    }

    /// Checks the ranges: the key and expected range of every value that would switch a
    /// limit off or refuse everything.
    #[doc(hidden)]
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
            // The least is the announced batch size.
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
            // From what HTTP/2 begins with, to what leaves a connection 63 streams.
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
                // As many as the largest closure has, of 4 KiB each.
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
            .filter(|(_, value, least, most)| !(least..=most).contains(&value));
        outside
            .map(|(key, value, least, most)| (key, format!("{value}: expected {least} to {most}")))
            .collect()
    }

    pub(crate) fn overload_patience(&self) -> Duration {
        Duration::from_secs(self.overload_patience_seconds)
    }

    pub(crate) fn stall(&self) -> Duration {
        Duration::from_secs(self.stall_seconds)
    }

    #[doc(hidden)]
    pub fn closure_trust(&self) -> Duration {
        Duration::from_secs(self.closure_trust_seconds)
    }

    #[doc(hidden)]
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
        // What is no limit may be left out.
        let without = "resume_uploads = 0\nclosure_trust_seconds = 0\ndrain_bytes = 0";
        let config: ApiConfig = toml::from_str(without).unwrap();
        assert_eq!(config.faults(), []);
    }
}
