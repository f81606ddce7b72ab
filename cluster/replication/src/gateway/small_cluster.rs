//! Adds copies to uploads during which a small cluster grows.
//!
//! A cluster of fewer than W nodes acknowledges an upload with as many copies as it can make, and a
//! single node contacts no peer. If other nodes become owners before the acknowledgement, that is
//! fewer copies than the cluster then guarantees. So an upload that started in a small cluster is
//! checked when it finishes, and is repeated under the newer epoch: it is read from the existing
//! copy, and only sent to owners that are missing it. Each repetition needs a newer epoch, so there
//! are few.
//!
//! The tempting alternative is to enlarge the quorum of the running upload. That is impossible,
//! because its bytes are no longer buffered.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    Digest, Error,
    blob::{ByteRange, Lease, Put, Upload, Verified, copy_stream},
};
use weir_metadata::placement::view::View;

use super::{GatewayState, find_missing::find_missing, get, put, put_batch};

pub(super) async fn put(gateway: &Arc<GatewayState>, digest: Digest) -> Result<Put, Error> {
    let begun = gateway.ready_view().await;
    Ok(match put::put(gateway, digest).await? {
        Put::Upload(inner) if is_small_cluster(&begun) => {
            Put::Upload(Box::new(SmallClusterUpload {
                gateway: Arc::clone(gateway),
                begun,
                digest,
                inner,
            }))
        }
        put => put,
    })
}

pub(super) async fn put_batch(
    gateway: &Arc<GatewayState>,
    blobs: Vec<Verified>,
    lease: Lease,
) -> Vec<Result<(), Error>> {
    loop {
        let begun = gateway.ready_view().await;
        if !is_small_cluster(&begun) {
            return put_batch::put_batch(gateway, blobs, lease).await;
        }
        let responses = put_batch::put_batch(gateway, blobs.clone(), lease).await;
        let digests: Vec<_> = blobs.iter().map(Verified::digest).collect();
        match has_grown(gateway, &begun, &digests, lease).await {
            Ok(false) => return responses,
            Ok(true) => {}
            Err(error) => return vec![Err(error); blobs.len()],
        }
    }
}

/// Returns `true` while blobs get fewer copies than configured, so that a joining node would raise
/// the required number.
fn is_small_cluster(view: &View) -> bool {
    view.is_alone() || view.write_quorum() < view.state().settings.write_quorum as usize
}

/// Returns `true` if this node or the owners of `digests` know an epoch newer than that of `begun`.
async fn has_grown(
    gateway: &Arc<GatewayState>,
    begun: &View,
    digests: &[Digest],
    lease: Lease,
) -> Result<bool, Error> {
    let is_newer = || gateway.view().epoch() > begun.epoch();
    if !is_newer() && !begun.is_alone() {
        // The owners may have learned of the new epoch first. They then reject a query under the
        // old epoch, and `find_missing` waits for the new one.
        find_missing(gateway, digests, begun.lease().min(lease)).await?;
    }
    Ok(is_newer())
}

/// An upload that started in a cluster with fewer nodes than the write quorum.
struct SmallClusterUpload {
    gateway: Arc<GatewayState>,
    begun: Arc<View>,
    digest: Digest,
    inner: Box<dyn Upload>,
}

#[async_trait]
impl Upload for SmallClusterUpload {
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error> {
        self.inner.write(buffer).await
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        let Self {
            gateway,
            begun,
            digest,
            inner,
        } = *self;
        inner.commit().await?;
        if !has_grown(&gateway, &begun, &[digest], Lease::WHOLE).await? {
            return Ok(());
        }
        tracing::debug!(%digest, "the cluster has grown: uploading again");
        let Put::Upload(upload) = put(&gateway, digest).await? else {
            return Ok(());
        };
        let source = get::get(&gateway, digest, ByteRange::ALL).await?;
        Ok(copy_stream(source, upload).await?)
    }
}
