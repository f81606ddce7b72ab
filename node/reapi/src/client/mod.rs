//! A Remote Execution API client, used for other caches and by CLI commands for Weir itself.
//!
//! All calls are idempotent, and are retried after transient failures. Responses are limited in
//! size and checked against their requests; a mismatch fails with DATA_LOSS. The caller must verify
//! the hashes of blobs.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

mod blobs;

use bytes::Bytes;
use tonic::{
    Code, Response, Status,
    body::Body,
    codegen::{StdError, http},
};
use tower::{Service, ServiceExt, util::BoxCloneSyncService};
use weir_core::{Digest, DigestFunction};
use weir_net::retry::Retries;
use weir_proto::{
    asset::{FetchBlobRequest, FetchDirectoryRequest, fetch_client::FetchClient},
    reapi::{
        self, ActionResult, GetActionResultRequest, GetCapabilitiesRequest, ServerCapabilities,
        action_cache_client::ActionCacheClient, capabilities_client::CapabilitiesClient,
    },
    rpc,
};

pub use self::blobs::{MAX_CALL_DIGESTS, ReadBlob, TreePage};
use crate::digest::to_wire;

/// Maximum size of an action result, equal to the largest that a node stores by default.
const MAX_RESULT_BYTES: usize = 16 << 20;

/// Maximum size of the response to a ref lookup, which repeats the URI and the qualifiers.
const MAX_REF_BYTES: usize = 256 << 10;

/// A gRPC connection that adds the caller's credentials to each request.
pub type Transport = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Status>;

/// A client for one instance of a server. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    transport: Transport,
    pub instance: String,
    /// The digest function to request, or `None` for the instance's default.
    pub function: Option<DigestFunction>,
    pub retries: Retries,
}

/// The fields that the responses of FetchBlob and FetchDirectory have in common.
pub struct Fetched {
    pub status: Option<rpc::Status>,
    pub uri: String,
    pub digest: Option<reapi::Digest>,
    pub function: i32,
}

/// Returns `true` for status codes that indicate a connection or server failure, after which a
/// retry may succeed.
#[must_use]
pub fn is_interruption(code: Code) -> bool {
    // A reset stream or a broken connection yields `Unknown` or `Internal`.
    use Code::{Aborted, Cancelled, Internal, Unavailable, Unknown};
    matches!(code, Unavailable | Cancelled | Aborted | Unknown | Internal)
}

impl Client {
    pub fn new<S, B>(transport: S, instance: &str) -> Self
    where
        S: Service<http::Request<Body>, Response = http::Response<B>>
            + Clone
            + Send
            + Sync
            + 'static,
        S::Error: Into<StdError>,
        S::Future: Send,
        B: tonic::codegen::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    {
        let transport = transport
            .map_response(|response: http::Response<B>| response.map(Body::new))
            .map_err(|error: S::Error| Status::from_error(error.into()));
        Self {
            transport: Transport::new(transport),
            instance: instance.into(),
            function: None,
            retries: Retries::STANDARD,
        }
    }

    #[must_use]
    pub fn without_retries(self) -> Self {
        Self {
            retries: Retries::NONE,
            ..self
        }
    }

    /// Runs an arbitrary call on the transport, with retries.
    pub async fn call<T, F>(&self, send: impl Fn(Transport) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let attempt = || send(self.transport.clone());
        self.retries.clone().run(attempt, is_interrupted).await
    }

    /// Returns the value of the `digest_function` field for requests.
    #[must_use]
    pub fn digest_function(&self) -> i32 {
        self.function.map_or(0, |function| function as i32)
    }

    pub async fn capabilities(&self) -> Result<Response<ServerCapabilities>, Status> {
        self.call(|transport| async move {
            let instance_name = self.instance.clone();
            CapabilitiesClient::new(transport)
                .get_capabilities(GetCapabilitiesRequest { instance_name })
                .await
        })
        .await
    }

    /// Looks up a ref, with the instance and the digest function of this client.
    pub async fn fetch(
        &self,
        request: &FetchBlobRequest,
        is_directory: bool,
    ) -> Result<Fetched, Status> {
        self.call(|transport| async move {
            let mut client = FetchClient::new(transport).max_decoding_message_size(MAX_REF_BYTES);
            let request = FetchBlobRequest {
                instance_name: self.instance.clone(),
                digest_function: self.digest_function(),
                ..request.clone()
            };
            if !is_directory {
                let it = client.fetch_blob(request).await?.into_inner();
                return Ok(Fetched {
                    status: it.status,
                    uri: it.uri,
                    digest: it.blob_digest,
                    function: it.digest_function,
                });
            }
            let request = FetchDirectoryRequest {
                instance_name: request.instance_name,
                timeout: request.timeout,
                oldest_content_accepted: request.oldest_content_accepted,
                uris: request.uris,
                qualifiers: request.qualifiers,
                digest_function: request.digest_function,
            };
            let it = client.fetch_directory(request).await?.into_inner();
            Ok(Fetched {
                status: it.status,
                uri: it.uri,
                digest: it.root_directory_digest,
                function: it.digest_function,
            })
        })
        .await
    }

    /// Reads an action result.
    pub async fn action_result(&self, action: Digest) -> Result<ActionResult, Status> {
        let response = self.call(|transport| async move {
            let request = GetActionResultRequest {
                instance_name: self.instance.clone(),
                action_digest: Some(to_wire(action)),
                digest_function: self.digest_function(),
                ..GetActionResultRequest::default()
            };
            ActionCacheClient::new(transport)
                .max_decoding_message_size(MAX_RESULT_BYTES)
                .get_action_result(request)
                .await
        });
        Ok(response.await?.into_inner())
    }
}

/// Returns `true` if `result` is a transient failure, after which a retry may succeed.
pub fn is_interrupted<T>(result: &Result<T, Status>) -> bool {
    result
        .as_ref()
        .is_err_and(|error| is_interruption(error.code()))
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering::Relaxed},
        },
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_interrupted_calls_are_repeated() {
        for (code, retries, expected) in [
            (Code::Unavailable, Retries::STANDARD, 1 + Retries::COUNT),
            (Code::Unavailable, Retries::NONE, 1),
            (Code::PermissionDenied, Retries::STANDARD, 1),
        ] {
            let calls = Arc::new(AtomicUsize::new(0));
            let counted = Arc::clone(&calls);
            let server = tower::service_fn(move |_| {
                counted.fetch_add(1, Relaxed);
                async move { Ok::<_, Infallible>(Status::new(code, "").into_http::<Body>()) }
            });
            let client = Client {
                retries,
                ..Client::new(server, "")
            };
            let written = client.write_batch(&[(Digest::of(b"a"), "a".into())]).await;
            assert_eq!(
                (written.unwrap_err().code(), calls.load(Relaxed)),
                (code, expected)
            );
        }
    }
}
