//! Compresses uploads on the gateway, once for all owners. The owners decompress and hash the
//! frames to verify them, and then store them as received.
//!
//! A gateway leaves compression to the stores' background compressors if its threads are busy. With
//! `compress_between_zones` it waits for a thread instead. A lone node has no duplicate work to
//! save, so it compresses only batches and chunks, and only while its volume is slow.

use std::{num::NonZero, sync::Arc, thread::available_parallelism};

use tokio::sync::Semaphore;
use weir_core::{
    Error,
    blob::{CheckedFrame, Verified},
    blocking,
};
use weir_metadata::placement::view::View;

use super::{GatewayState, framing::Part};

/// Number of running or queued compression jobs per core at which the node is considered short of
/// CPU. A single chunked upload may have nine.
const QUEUED_PER_CORE: usize = 16;

/// Maximum number of bytes that are compressed directly on the async thread, which takes about 100
/// µs.
const INLINE_BYTES: u64 = 16 << 10;

/// Creates the semaphore that limits compression jobs, each of which holds one permit.
pub(super) fn permits() -> Arc<Semaphore> {
    let cores = available_parallelism().map_or(1, NonZero::get);
    Arc::new(Semaphore::new(cores * QUEUED_PER_CORE))
}

/// Returns `true` if the gateway should compress an upload that starts now.
pub(super) fn is_on(gateway: &GatewayState, view: &View) -> bool {
    let state = view.state();
    let is_useful = || gateway.local.compresses() && gateway.compressors.available_permits() > 0;
    if view.is_alone() {
        gateway.local.writes_slowly() && is_useful()
    } else {
        state.settings.compress_between_zones || is_useful()
    }
}

/// Attaches compressed frames to each of the small blobs that is compressible.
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

/// Converts a part of a streamed upload into the frame to send, compressing it if it was selected
/// for that.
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weir_core::{NodeId, blob::BlobStore, testing::frames::compressible};
    use weir_metadata::Settings;

    use super::*;
    use crate::testing::TestCluster;

    #[tokio::test(start_paused = true)]
    async fn a_lone_node_compresses_uploads_only_for_a_slow_volume() {
        for is_slow in [false, true] {
            let cluster = TestCluster::new(1, Settings::default());
            let node = cluster.node(NodeId(1));
            let store = &cluster.stores[&NodeId(1)];
            store.keep_frames(true);
            store.set_busy(Duration::from_millis(is_slow.into()));
            let blob = Verified::of(compressible(1, 5_000));
            let digest = blob.digest();
            assert!(node.replicated.put_batch(vec![blob]).await[0].is_ok());
            let frames = store.get_frames_batch(&[digest]).await.remove(0).unwrap();
            assert_eq!(frames[0].is_compressed(), is_slow);
        }
    }
}
