//! Asks a Weir upstream what it has reverted, removed or purged.

use std::time::Duration;

use tokio::time::Instant;
use weir_cache::withdrawals::CopyDescription;
use weir_core::types::digest;
use weir_metadata::RefKind;
use weir_proto::cluster::{
    CheckCopyRequest, CheckCopyResponse, check_copy_request::Ref,
    withdrawals_client::WithdrawalsClient,
};

use super::{failure::Failure, instance::RemoteInstance, link::RetryPolicy};

/// The age at which the time of the last withdrawal is queried again, unless copies are refreshed
/// more often.
const MAX_AGE: Duration = Duration::from_secs(10);

/// Maximum number of hashes in one request, which take 2 MiB.
const BLOBS_PER_REQUEST: usize = 1 << 16;

/// What an upstream has last said about its withdrawals.
#[derive(Clone, Copy, Default)]
pub(super) struct LastWithdrawal {
    /// The time without withdrawals that had passed at the given instant.
    quiet: Option<(Duration, Instant)>,
    queried_at: Option<Instant>,
}

impl RemoteInstance {
    /// Implements [`UpstreamCache::quiet_time`](weir_cache::sources::UpstreamCache::quiet_time).
    pub(super) async fn time_since_withdrawal(&self) -> Option<Duration> {
        let max_age = MAX_AGE.min(Duration::from_secs(
            self.client.config.refresh_seconds.into(),
        ));
        // Concurrent requests wait here for one query.
        let mut last = self.client.last_withdrawal.lock().await;
        if last.queried_at.is_none_or(|at| at.elapsed() >= max_age) {
            // Another server does not implement the call, and one that is down has no news.
            if let Ok(response) = self.check_copy(&CheckCopyRequest::default()).await {
                let quiet = response.quiet_ms.map(Duration::from_millis);
                last.quiet = quiet.map(|duration| (duration, Instant::now()));
            }
            last.queried_at = Some(Instant::now());
        }
        last.quiet
            .map(|(quiet, at)| quiet.saturating_add(at.elapsed()))
    }

    pub(super) async fn is_withdrawn(&self, copy: &CopyDescription) -> Result<bool, Failure> {
        let of_ref = copy.of_ref.as_ref().map(|(key, target)| Ref {
            is_directory: key.kind == RefKind::Directory,
            uri: key.uri.clone(),
            qualifiers: key.qualifiers.iter().cloned().collect(),
            target: digest::pack(&[*target]).into(),
        });
        let entry = CheckCopyRequest {
            r#ref: of_ref,
            action: copy
                .action
                .map(|hash| hash.hash.to_vec().into())
                .unwrap_or_default(),
            ..CheckCopyRequest::default()
        };
        let blobs = copy
            .blobs
            .chunks(BLOBS_PER_REQUEST)
            .map(|hashes| CheckCopyRequest {
                blobs: hashes.concat().into(),
                ..CheckCopyRequest::default()
            });
        for request in [entry].into_iter().chain(blobs) {
            if self.check_copy(&request).await?.is_withdrawn {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn check_copy(&self, request: &CheckCopyRequest) -> Result<CheckCopyResponse, Failure> {
        let index = &self.client.index;
        let attempt = || {
            index.call(
                self,
                self.space,
                async |client: weir_reapi::client::Client| {
                    let request = &CheckCopyRequest {
                        instance: client.instance.clone(),
                        digest_function: client.digest_function(),
                        ..request.clone()
                    };
                    let send = |transport| async move {
                        WithdrawalsClient::new(transport)
                            .check_copy(request.clone())
                            .await
                    };
                    client.call(send).await
                },
            )
        };
        Ok(index
            .guard(RetryPolicy::Lookup, attempt)
            .await?
            .into_inner())
    }
}
