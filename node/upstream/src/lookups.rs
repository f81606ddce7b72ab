//! Lookups of refs and action results at an upstream.

use async_trait::async_trait;
use weir_core::{Digest, DigestFunction};
use weir_proto::{
    asset::{FetchBlobRequest, FetchDirectoryRequest, Qualifier, fetch_client::FetchClient},
    reapi::{self, ActionResult, GetActionResultRequest, action_cache_client::ActionCacheClient},
    rpc,
};
use weir_reapi::digest::to_wire;
use weir_service::sources::{SourceError, UpstreamCache, UpstreamRef};
use weir_state::{RefKind, upstreams::Upstream};

use super::{
    failure::{Failure, Kind},
    instance::{RemoteInstance, parse_digest},
};

/// Largest response for a ref. It repeats the URI and the qualifiers.
const REF_BYTES: usize = 256 << 10;

/// Largest action result: what gRPC clients accept by default.
const RESULT_BYTES: usize = 4 << 20;

/// The fields that the responses of FetchBlob and FetchDirectory have in common.
struct Fetched {
    status: Option<rpc::Status>,
    uri: String,
    digest: Option<reapi::Digest>,
    function: i32,
}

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
        let request = self.fetch_request(uris, qualifiers, oldest);
        let fetched = match kind {
            RefKind::Blob => self.fetch_blob(&request).await?,
            _ => self.fetch_directory(&request).await?,
        };
        // A server that does not name the function predates all but SHA-256.
        let function = fetched.function.max(DigestFunction::Sha256 as i32);
        // A status within the response concerns the asset, and not the server.
        let is_found = fetched.status.is_none_or(|status| status.code == 0);
        if !is_found || function != request.digest_function {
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
            instance_name: self.instance.clone(),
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
            digest_function: self.space.function as i32,
        }
    }

    async fn fetch_blob(&self, request: &FetchBlobRequest) -> Result<Fetched, Failure> {
        let call = self.client.index.call(&self.via, |transport| async move {
            let mut client = FetchClient::new(transport).max_decoding_message_size(REF_BYTES);
            client.fetch_blob(request.clone()).await
        });
        let response = call.await?.into_inner();
        Ok(Fetched {
            status: response.status,
            uri: response.uri,
            digest: response.blob_digest,
            function: response.digest_function,
        })
    }

    async fn fetch_directory(&self, request: &FetchBlobRequest) -> Result<Fetched, Failure> {
        let request = &FetchDirectoryRequest {
            instance_name: request.instance_name.clone(),
            timeout: request.timeout,
            oldest_content_accepted: request.oldest_content_accepted,
            uris: request.uris.clone(),
            qualifiers: request.qualifiers.clone(),
            digest_function: request.digest_function,
        };
        let call = self.client.index.call(&self.via, |transport| async move {
            let mut client = FetchClient::new(transport).max_decoding_message_size(REF_BYTES);
            client.fetch_directory(request.clone()).await
        });
        let response = call.await?.into_inner();
        Ok(Fetched {
            status: response.status,
            uri: response.uri,
            digest: response.root_directory_digest,
            function: response.digest_function,
        })
    }

    pub(super) async fn get_result(&self, action: Digest) -> Result<ActionResult, Failure> {
        let call = self.client.index.call(&self.via, |transport| async move {
            let request = GetActionResultRequest {
                instance_name: self.instance.clone(),
                action_digest: Some(to_wire(action)),
                digest_function: self.space.function as i32,
                ..GetActionResultRequest::default()
            };
            let client = ActionCacheClient::new(transport);
            let mut client = client.max_decoding_message_size(RESULT_BYTES);
            client.get_action_result(request).await
        });
        Ok(call.await?.into_inner())
    }
}

fn miss() -> Failure {
    Failure::new(Kind::NotFound, "not found")
}
