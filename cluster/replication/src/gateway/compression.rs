//! Compression of uploads on their gateway, once for all owners. They decompress and hash the
//! frames, and then store them.
//!
//! A node leaves the work to the compressors of the stores if it is alone, where no copy would be
//! saved, or if its threads have enough to do. `compress_between_zones` makes it wait for them.

use std::{num::NonZero, sync::Arc, thread::available_parallelism};

use tokio::sync::Semaphore;
use weir_core::{
    Error,
    blob::{CheckedFrame, Verified},
    blocking,
};
use weir_state::{ClusterVersion, placement::view::View};

use super::{GatewayState, framing::Part};

/// Pieces of work for each core that may run or wait, before the node counts as short of CPU. One
/// chunked upload alone may have nine.
const QUEUED_PER_CORE: usize = 16;

/// Most bytes that are compressed on the async thread: some 100 µs.
const INLINE_BYTES: u64 = 16 << 10;

/// One permit for each piece of work.
pub(super) fn permits() -> Arc<Semaphore> {
    let cores = available_parallelism().map_or(1, NonZero::get);
    Arc::new(Semaphore::new(cores * QUEUED_PER_CORE))
}

/// `true` if an upload that begins now is compressed.
pub(super) fn is_on(gateway: &GatewayState, view: &View) -> bool {
    let state = view.state();
    let is_useful = || gateway.local.compresses() && gateway.compressors.available_permits() > 0;
    state.version >= ClusterVersion::COMPRESSION
        && (state.settings.compress_between_zones || is_useful())
}

/// Adds their frames to those small blobs that shrink.
pub(super) async fn compress_blobs(
    gateway: &GatewayState,
    mut blobs: Vec<Verified>,
) -> Result<Vec<Verified>, Error> {
    let chosen = Vec::from_iter((0..blobs.len()).filter(|index| blobs[*index].may_shrink()));
    let bytes = chosen.iter().map(|index| blobs[*index].digest().size).sum();
    run(gateway, bytes, move || {
        chosen.into_iter().for_each(|index| blobs[index].compress());
        blobs
    })
    .await
}

/// The form in which a part of a stream is sent.
pub(super) async fn compress_part(
    gateway: &GatewayState,
    part: Part,
) -> Result<CheckedFrame, Error> {
    match part {
        Part::Plain(bytes) => Ok(bytes.into()),
        Part::Frame(bytes) => {
            run(gateway, bytes.len() as u64, || {
                CheckedFrame::compress(bytes)
            })
            .await
        }
    }
}

async fn run<T: Send + 'static>(
    gateway: &GatewayState,
    bytes: u64,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    if bytes <= INLINE_BYTES {
        return Ok(work());
    }
    // The semaphore is never closed.
    let permit = Arc::clone(&gateway.compressors).acquire_owned().await;
    let compressed = blocking::compute(move || {
        let _permit = permit;
        work()
    });
    let interrupted = |error| Error::Internal(format!("compressing: {error}"));
    compressed.await.map_err(interrupted)
}
