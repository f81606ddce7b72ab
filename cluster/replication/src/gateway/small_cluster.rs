//! Extra copies for uploads during which a small cluster grows.
//!
//! A cluster of fewer nodes than W answers with the copies that it can make, and
//! a node that is alone asks nobody. If others become owners before the answer,
//! that is fewer copies than the cluster promises by then. So an upload that
//! began in a small cluster is checked when it is done, and is done once more
//! under the newer epoch: from the copy that was made, and only where one is
//! lacking. Each round takes a newer epoch, of which there are few.
//!
//! The tempting place, the quorum of the upload itself, cannot grow with the
//! cluster: the bytes are gone by then.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    Digest, Error,
    blob::{ByteRange, Lease, Put, Upload, Verified, copy_stream},
};
use weir_state::placement::view::View;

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
        let answers = put_batch::put_batch(gateway, blobs.clone(), lease).await;
        let digests: Vec<_> = blobs.iter().map(Verified::digest).collect();
        match has_grown(gateway, &begun, &digests, lease).await {
            Ok(false) => return answers,
            Ok(true) => {}
            Err(error) => return vec![Err(error); blobs.len()],
        }
    }
}

/// `true` while blobs get fewer copies than configured, so that a node that joins
/// asks for more.
fn is_small_cluster(view: &View) -> bool {
    view.is_alone() || view.write_quorum() < view.state().settings.write_quorum as usize
}

/// `true` if a newer epoch has begun, as far as the owners of these blobs know.
async fn has_grown(
    gateway: &Arc<GatewayState>,
    begun: &View,
    digests: &[Digest],
    lease: Lease,
) -> Result<bool, Error> {
    let is_newer = || gateway.view().epoch() > begun.epoch();
    if !is_newer() && !begun.is_alone() {
        // They may have heard of it before this node did: then they reject a
        // question under the older one, and the newer is waited for.
        find_missing(gateway, digests, begun.lease().min(lease)).await?;
    }
    Ok(is_newer())
}

/// An upload that began in a small cluster.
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
