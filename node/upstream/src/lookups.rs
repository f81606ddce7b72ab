//! Lookups of refs and action results at an upstream.

use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, stream::FuturesOrdered};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};
use weir_cache::{
    downloads::{CHECKSUM, is_web_url},
    sources::{Miss, Reply, SourceError, UpstreamCache, UpstreamRef},
    withdrawals::CopyDescription,
};
use weir_core::{BlobHash, Digest, DigestFunction};
use weir_metadata::{RefKind, upstreams::Upstream};
use weir_proto::{
    asset::{FetchBlobRequest, Qualifier},
    reapi::ActionResult,
};
use weir_reapi::client::{Client, Fetched};

use super::{
    failure::{Failure, Kind, rejects_instance},
    instance::{RemoteInstance, parse_digest},
    link::{Link, RetryPolicy, within},
};

/// The time that an upstream is given to download a file from its origin.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The size that is sent for an action whose size is unknown. Weir and bazel-remote ignore the
/// size, but reject zero.
const UNKNOWN_SIZE: u64 = 1;

/// A string that no upstream is expected to have, used both as the URI of a ref and as the content
/// of a blob.
pub(super) const PROBE: &str = "urn:weir:upstream-check";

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
    ) -> Result<Reply<UpstreamRef>, SourceError> {
        let request = &fetch_request(uris, qualifiers, oldest);
        let index = &self.client.index;
        let downloads = &self.client.downloads;
        let may_download = uris.iter().any(|uri| is_web_url(uri));
        self.lookup("refs", async {
            let found = match may_download.then(|| downloads.try_acquire()) {
                Some(Ok(_permit)) => {
                    let attempt = || self.await_download(kind, request);
                    index.guard(RetryPolicy::Download, attempt).await
                }
                _ => {
                    let attempt = || self.fetch(kind, request, index.lookup_timeout());
                    index.guard(RetryPolicy::Lookup, attempt).await
                }
            };
            match found {
                Err(failure) if failure.is_miss() => Ok(Err(self.classify(index, &failure).await)),
                found => found.map(Ok),
            }
        })
        .await
    }

    async fn find_result(
        &self,
        action: BlobHash,
        size: Option<u64>,
    ) -> Result<Reply<ActionResult>, SourceError> {
        self.lookup("action results", self.first_result(action, size))
            .await
    }

    async fn quiet_time(&self) -> Option<Duration> {
        self.time_since_withdrawal().await
    }

    async fn has_withdrawn(&self, copy: &CopyDescription) -> Result<bool, SourceError> {
        Ok(self.is_withdrawn(copy).await?)
    }
}

impl RemoteInstance {
    /// Runs a lookup, and counts it as a hit, a miss or a failure. `entries` says what it is for.
    async fn lookup<T>(
        &self,
        entries: &'static str,
        work: impl Future<Output = Result<Reply<T>, Failure>>,
    ) -> Result<Reply<T>, SourceError> {
        let found = match self.client.storage.rejection() {
            // A hit whose blobs cannot be read is worse than a miss.
            Some(cause) => Err(Failure::new(Kind::Unsent, cause)),
            None => work.await,
        };
        let counts = &self.client.counts;
        let counter = match &found {
            Ok(Ok(_)) => &counts.hits,
            Ok(Err(_)) => &counts.misses,
            Err(_) => &counts.failures,
        };
        counter.inc();
        if !found.as_ref().is_err_and(Failure::is_no_response) {
            let cause = found.as_ref().err().map(|failure| &*failure.cause);
            let rejected = &self.client.rejected_lookups;
            rejected.record(entries, &self.instance, cause);
        }
        Ok(found?)
    }

    /// Decides whether a miss confirms that the server does not have the entry.
    ///
    /// Weir also responds with NOT_FOUND during its outages, so that builds continue, and earlier
    /// releases do not always mark such responses. A Weir upstream therefore has to confirm an
    /// absence explicitly.
    async fn classify(&self, link: &Link, failure: &Failure) -> Miss {
        match (failure.kind, failure.miss) {
            (Kind::NotFound, Some(miss)) => miss,
            (Kind::NotFound, None)
                if self.client.config.drop_absent && self.is_weir(link).await == Some(false) =>
            {
                Miss::Absent
            }
            _ => Miss::Unconfirmed,
        }
    }

    /// Queries all action caches concurrently, and returns the first hit in order of preference. A
    /// miss is confirmed only if every server that has an action cache confirms it.
    async fn first_result(
        &self,
        action: BlobHash,
        size: Option<u64>,
    ) -> Result<Reply<ActionResult>, Failure> {
        let action = action.with_size(size.unwrap_or(UNKNOWN_SIZE));
        let mut lookups = FuturesOrdered::new();
        for link in self.client.action_caches() {
            let lookup = link.guard(RetryPolicy::Lookup, move || self.get_result(link, action));
            lookups.push_back(async move { (link, lookup.await) });
        }
        let mut failures = Vec::new();
        while let Some((link, found)) = lookups.next().await {
            match found {
                Ok(result) => return Ok(Ok(result)),
                Err(failure) if failure.kind == Kind::Unsupported => {}
                Err(failure) => failures.push((link, failure)),
            }
        }
        let mut is_absent = !failures.is_empty();
        for (link, failure) in failures {
            if !failure.is_miss() {
                return Err(failure);
            }
            // Servers other than Weir may know an action only together with its true size.
            let is_understood = size.is_some() || failure.miss.is_some();
            is_absent &= is_understood && self.classify(link, &failure).await == Miss::Absent;
        }
        Ok(Err(if is_absent {
            Miss::Absent
        } else {
            Miss::Unconfirmed
        }))
    }

    /// Runs a fetch that may take as long as a download, as long as the server keeps responding to
    /// other calls.
    async fn await_download(
        &self,
        kind: RefKind,
        request: &FetchBlobRequest,
    ) -> Result<UpstreamRef, Failure> {
        let index = &self.client.index;
        let limit = 2 * DOWNLOAD_TIMEOUT;
        let silence = async {
            loop {
                sleep(index.lookup_timeout()).await;
                let ping = self.capabilities(index);
                match within(Instant::now(), index.lookup_timeout(), ping).await {
                    Err(failure) if failure.is_no_response() => return failure,
                    _ => index.record(Ok(())),
                }
            }
        };
        let long_running = Self {
            response_timeout: Some(limit),
            ..self.clone()
        };
        tokio::select! {
            fetched = long_running.fetch(kind, request, limit) => fetched,
            failure = silence => Err(failure),
        }
    }

    /// Makes one attempt to fetch a ref. `limit` is the longest that the caller will wait.
    pub(super) async fn fetch(
        &self,
        kind: RefKind,
        request: &FetchBlobRequest,
        limit: Duration,
    ) -> Result<UpstreamRef, Failure> {
        let request = &FetchBlobRequest {
            // A server that downloads the asset from its origin has to respond before the caller
            // gives up.
            timeout: (limit / 2).try_into().ok(),
            ..request.clone()
        };
        let call = self
            .client
            .index
            .call(self, self.space, |client| async move {
                fetch_ref(&client, request, kind != RefKind::Blob).await
            });
        let fetched = call.await?;
        // A server that does not report a digest function predates every function but SHA-256.
        let function = fetched.function.max(DigestFunction::Sha256 as i32);
        // A status within the response concerns the asset, and not the server.
        let status = fetched.status.unwrap_or_default();
        match Code::from(status.code) {
            Code::Ok if function == self.space.function as i32 => {}
            // Return a failure, which unlike a miss is not cached.
            code if is_rejection(code, request) => {
                let failure = Failure::from(Status::new(code, status.message));
                return Err(Failure::new(Kind::Rejected, failure));
            }
            _ => {
                return Err(Failure {
                    miss: Some(Miss::Unconfirmed),
                    ..Failure::new(Kind::NotFound, "not found")
                });
            }
        }
        // bazel-remote returns no URI if it finds the blob by its checksum, which all URIs share.
        let has_checksum = request
            .qualifiers
            .iter()
            .any(|qualifier| qualifier.name == CHECKSUM);
        let index = if fetched.uri.is_empty() && (has_checksum || request.uris.len() == 1) {
            Some(0)
        } else {
            request.uris.iter().position(|uri| *uri == fetched.uri)
        };
        Ok(UpstreamRef {
            index: index.ok_or_else(|| Failure::malformed("a URI that was not requested"))?,
            digest: parse_digest(fetched.digest.as_ref(), self.space)?,
        })
    }

    pub(super) async fn get_result(
        &self,
        link: &Link,
        action: Digest,
    ) -> Result<ActionResult, Failure> {
        link.call(self, self.space, |client| async move {
            client.action_result(action).await
        })
        .await
    }
}

pub(super) fn fetch_request(
    uris: &[String],
    qualifiers: &[(String, String)],
    oldest: Option<u64>,
) -> FetchBlobRequest {
    let qualifiers = qualifiers.iter().cloned();
    FetchBlobRequest {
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

/// Returns `true` if a status within a fetch response is the upstream's rejection. For a URL, most
/// codes pass on the response of the origin instead.
fn is_rejection(code: Code, request: &FetchBlobRequest) -> bool {
    match code {
        Code::Ok | Code::Unimplemented => false,
        Code::DeadlineExceeded | Code::Unavailable | Code::ResourceExhausted => true,
        _ => !request.uris.iter().any(|uri| is_web_url(uri)),
    }
}

/// Fetches a ref, and fails if the response is a miss or rejects the instance name.
///
/// Error messages quote URIs and qualifiers, so a client could make one look like a rejection of
/// the name, and redirect everybody's lookups. A request without the client's text has to confirm it.
async fn fetch_ref(
    client: &Client,
    request: &FetchBlobRequest,
    is_directory: bool,
) -> Result<Fetched, Status> {
    let flatten = |fetched: Result<Fetched, Status>| {
        let fetched = fetched?;
        let inner = fetched.status.clone().unwrap_or_default();
        let status = Status::new(inner.code.into(), inner.message);
        if status.code() == Code::NotFound || rejects_instance(&status) {
            Err(status)
        } else {
            Ok(fetched)
        }
    };
    match flatten(client.fetch(request, is_directory).await) {
        Err(status) if rejects_instance(&status) => {
            let probe = fetch_request(&[PROBE.into()], &[], None);
            match flatten(client.fetch(&probe, false).await) {
                Err(other) if !Failure::from(other.clone()).is_miss() => Err(other),
                _ => Err(Status::invalid_argument("the request is rejected")),
            }
        }
        fetched => fetched,
    }
}
