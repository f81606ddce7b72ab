//! Compression and other work that needs the CPU for long.

use bytes::Bytes;
use tonic::Status;
use weir_cache::compression::compress_piece;
use weir_core::{
    blob::{MIN_COMPRESSED_BYTES, may_shrink},
    blocking,
};
use weir_proto::reapi::compressor::Value as Compressor;

/// Compresses a blob, unless that would not make it smaller. Blocks.
pub(crate) fn smallest_form(plain: Bytes) -> (Bytes, Compressor) {
    let is_promising = plain.len() >= MIN_COMPRESSED_BYTES && may_shrink(&plain);
    match is_promising.then(|| compress_piece(&plain)) {
        Some(zstd) if zstd.len() < plain.len() => (zstd, Compressor::Zstd),
        _ => (plain, Compressor::Identity),
    }
}

/// Runs work on a thread for computations.
pub(crate) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let stopped = |_| Status::unavailable("the proxy is stopping");
    blocking::compute(work).await.map_err(stopped)
}
