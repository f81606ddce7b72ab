//! Compression of writes to other zones (the setting `compress_between_zones`).
//!
//! The first writer that needs the frames of some bytes compresses them, and the others share the
//! result. Writers within the zone do not wait for that. Owners decompress, hash and store the
//! bytes like any others.

use std::{num::NonZero, sync::Arc, thread::available_parallelism};

use bytes::Bytes;
use tokio::sync::{OnceCell, Semaphore};
use weir_core::{Error, NodeId, blob::Frame, blocking};
use weir_state::{ClusterVersion, placement::view::View};

use super::GatewayState;

/// Level 3 takes half as long again, for a twentieth fewer bytes.
const LEVEL: i32 = 1;

/// One permit for each core. Writers wait for them, since the operator has chosen to pay with time.
pub(super) fn compressors() -> Arc<Semaphore> {
    let cores = available_parallelism().map_or(1, NonZero::get);
    Arc::new(Semaphore::new(cores))
}

/// `true` if any writes are compressed.
pub(super) fn is_on(view: &View) -> bool {
    let state = view.state();
    state.settings.compress_between_zones && state.version >= ClusterVersion::COMPRESSION
}

/// `true` if a node is in another zone than this one.
pub(super) fn crosses_zones(view: &View, to: NodeId) -> bool {
    view.zone(to) != view.zone(view.me())
}

/// Buffers or blobs that are compressed when first needed.
pub(super) struct LazyFrames {
    plain: Vec<Bytes>,
    frames: OnceCell<Vec<Vec<Frame>>>,
}

impl LazyFrames {
    pub(super) fn new(plain: Vec<Bytes>) -> Arc<Self> {
        let frames = OnceCell::new();
        Arc::new(Self { plain, frames })
    }

    /// The frames of each buffer, in order.
    pub(super) async fn get(&self, gateway: &GatewayState) -> Result<&[Vec<Frame>], Error> {
        let compress = || {
            let (compressors, plain) = (Arc::clone(&gateway.compressors), self.plain.clone());
            async move {
                // The semaphore is never closed.
                let permit = compressors.acquire_owned().await;
                let work = move || {
                    let _permit = permit;
                    let frames = plain.iter().map(|bytes| Frame::compress_all(bytes, LEVEL));
                    frames.collect::<Vec<_>>()
                };
                let interrupted = |error| Error::Internal(format!("compressing: {error}"));
                blocking::run(work).await.map_err(interrupted)
            }
        };
        Ok(self.frames.get_or_try_init(compress).await?)
    }
}
