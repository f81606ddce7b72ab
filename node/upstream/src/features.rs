//! The features that an upstream's storage server supports, according to its capabilities.

use std::time::Duration;

use tokio::time::Instant;
use weir_core::ClusterId;
use weir_listener::listen::via::CLUSTER_KEY;
use weir_reapi::transfer::Features;

use super::{
    failure::{Failure, Kind},
    instance::RemoteInstance,
    link::{Link, within},
};

/// The age at which the capabilities are queried again, since the upstream may have been upgraded.
const MAX_AGE: Duration = Duration::from_secs(600);

/// What an upstream has said about itself.
#[derive(Clone, Copy)]
pub(super) struct Announced {
    features: Features,
    /// The upstream's cluster id, if it is a Weir cluster.
    pub(super) cluster: Option<ClusterId>,
    queried_at: Instant,
}

impl RemoteInstance {
    pub(super) async fn features(&self) -> Result<Features, Failure> {
        let known = *self.client.features.lock();
        if let Some(known) = known.filter(|announced| announced.queried_at.elapsed() < MAX_AGE) {
            return Ok(known.features);
        }
        let announced = self.use_storage(|| async {
            match self.capabilities(&self.client.storage).await {
                Err(failure) if failure.is_no_response() => Err(failure),
                response => Ok(response.ok()),
            }
        });
        let response = announced.await?;
        let cluster = response
            .as_ref()
            .and_then(|response| response.metadata().get(CLUSTER_KEY));
        let cluster = cluster.and_then(|id| id.to_str().ok()?.parse().ok());
        let announced = response.and_then(|response| response.into_inner().cache_capabilities);
        let features = Features::of(&announced.unwrap_or_default());
        *self.client.features.lock() = Some(Announced {
            features,
            cluster,
            queried_at: Instant::now(),
        });
        Ok(features)
    }

    /// Determines whether a server is a Weir cluster. Returns `None` if it does not respond.
    pub(super) async fn is_weir(&self, link: &Link) -> Option<bool> {
        let known = *link.is_weir.lock();
        if let Some((is_weir, _)) = known.filter(|(_, queried_at)| queried_at.elapsed() < MAX_AGE) {
            return Some(is_weir);
        }
        let now = Instant::now();
        let is_weir = match within(now, link.lookup_timeout(), self.capabilities(link)).await {
            Ok(response) => response.metadata().contains_key(CLUSTER_KEY),
            // A server that has only the Remote Asset API has no capabilities.
            Err(failure) if failure.is_miss() || failure.kind == Kind::Invalid => false,
            Err(_) => return None,
        };
        *link.is_weir.lock() = Some((is_weir, now));
        Some(is_weir)
    }

    /// Lowers the batch size limit, for an upstream whose real limit is lower than it announces.
    pub(super) fn limit_batches(&self, bytes: u64) {
        if let Some(known) = &mut *self.client.features.lock() {
            known.features.batch_bytes = known.features.batch_bytes.min(bytes);
        }
    }

    /// Discards the cached features. Call this when an upstream rejects a feature that it
    /// announced, since its configuration may have changed.
    pub(super) fn forget_features(&self) {
        *self.client.features.lock() = None;
    }
}
