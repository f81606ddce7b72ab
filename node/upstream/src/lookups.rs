//! Lookups of refs and action results at an upstream.

use async_trait::async_trait;
use weir_core::{Digest, DigestFunction};
use weir_proto::{
    asset::{FetchBlobRequest, Qualifier},
    reapi::ActionResult,
};
use weir_service::sources::{SourceError, UpstreamCache, UpstreamRef};
use weir_state::{RefKind, upstreams::Upstream};

use super::{
    failure::{Failure, Kind},
    instance::{RemoteInstance, parse_digest},
};

#[async_trait]
impl UpstreamCache for RemoteInstance {
    fn name(&self) -> &str {
        &self.client.name
    }

    fn config(&self) -> &Upstream {
        &self.client.config
    }

    async fn find_ref(
        &self,
        kind: RefKind,
        uris: &[String],
        qualifiers: &[(String, String)],
        oldest: Option<u64>,
    ) -> Result<Option<UpstreamRef>, SourceError> {
        let fetch = self.fetch(kind, uris, qualifiers, oldest);
        self.lookup(fetch).await
    }

    async fn find_result(&self, action: Digest) -> Result<Option<ActionResult>, SourceError> {
        self.lookup(self.get_result(action)).await
    }
}

impl RemoteInstance {
    /// Runs a lookup within its timeout, and counts it.
    async fn lookup<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<Option<T>, SourceError> {
        let (index, counts) = (&self.client.index, &self.client.counts);
        let found = match self.client.storage.rejection() {
            // A hit whose blobs cannot be read is worse than a miss.
            Some(cause) => Err(Failure::new(Kind::Unusable, cause)),
            None => index.guard(Some(index.lookup_timeout()), work).await,
        };
        let (counter, found) = match found {
            Ok(found) => (&counts.hits, Ok(Some(found))),
            Err(failure) => match failure.kind {
                Kind::NotFound | Kind::Unsupported => (&counts.misses, Ok(None)),
                _ => (&counts.failures, Err(failure.into())),
            },
        };
        counter.inc();
        found
    }

    pub(super) async fn fetch(
        &self,
        kind: RefKind,
        uris: &[String],
        qualifiers: &[(String, String)],
        oldest: Option<u64>,
    ) -> Result<UpstreamRef, Failure> {
        let request = &self.fetch_request(uris, qualifiers, oldest);
        let call = self
            .client
            .index
            .call(self, self.space, |client| async move {
                client.fetch(request, kind != RefKind::Blob).await
            });
        let fetched = call.await?;
        // A server that does not name the function predates all but SHA-256.
        let function = fetched.function.max(DigestFunction::Sha256 as i32);
        // A status within the response concerns the asset, and not the server.
        let is_found = fetched.status.is_none_or(|status| status.code == 0);
        if !is_found || function != self.space.function as i32 {
            return Err(miss());
        }
        let uri = match &request.uris[..] {
            [only] if fetched.uri.is_empty() => only,
            _ => &fetched.uri,
        };
        let index = uris.iter().position(|requested| requested == uri);
        Ok(UpstreamRef {
            index: index.ok_or_else(|| Failure::malformed("a URI that was not requested"))?,
            digest: parse_digest(fetched.digest.as_ref(), self.space)?,
        })
    }

    fn fetch_request(
        &self,
        uris: &[String],
        qualifiers: &[(String, String)],
        oldest: Option<u64>,
    ) -> FetchBlobRequest {
        let qualifiers = qualifiers.iter().cloned();
        FetchBlobRequest {
            // A server that downloads the asset from its origin has to give up before this node.
            timeout: (self.client.index.lookup_timeout() / 2).try_into().ok(),
            oldest_content_accepted: oldest.map(|seconds| prost_types::Timestamp {
                seconds: seconds.try_into().unwrap_or(i64::MAX),
                nanos: 0,
            }),
            uris: uris.to_vec(),
            qualifiers: qualifiers
                .map(|(name, value)| Qualifier { name, value })
                .collect(),
            ..FetchBlobRequest::default()
        }
    }

    pub(super) async fn get_result(&self, action: Digest) -> Result<ActionResult, Failure> {
        self.client
            .index
            .call(self, self.space, |client| async move {
                client.action_result(action).await
            })
            .await
    }
}

fn miss() -> Failure {
    Failure::new(Kind::NotFound, "not found")
}
