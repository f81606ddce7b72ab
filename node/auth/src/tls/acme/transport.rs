//! HTTP requests to the CA, sent with the `[outbound]` settings.

use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response, Uri, header::RETRY_AFTER};
use http_body_util::{BodyExt, Limited};
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, Error, Problem};
use parking_lot::Mutex;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tonic::codegen::StdError;
use weir_core::clock::system_now;
use weir_net::outbound::http::{Connector, HttpClient};

use super::{failure::kind, record::MAX_PAUSE};

const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The URLs of a CA that Weir calls without the ACME library.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Directory {
    pub(super) new_nonce: String,
    pub(super) revoke_cert: Option<String>,
    pub(super) renewal_info: Option<String>,
}

/// The HTTP client of one attempt. Clones share its connections.
#[derive(Clone)]
pub(super) struct Transport {
    client: HttpClient<BodyWrapper<Bytes>>,
    rejections: Arc<Mutex<Rejections>>,
}

#[derive(Default)]
struct Rejections {
    /// The longest `Retry-After` of a failed request, in seconds.
    retry_after: u64,
    /// The problem document of the last response, if that was an error.
    last: Option<Problem>,
}

impl Transport {
    pub(super) fn new() -> Self {
        Self {
            client: HttpClient::new(Connector::default()),
            rejections: Arc::default(),
        }
    }

    pub(super) fn account(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.clone()))
    }

    /// Returns the retry delay in seconds that the CA has requested.
    pub(super) fn retry_after(&self) -> u64 {
        self.rejections.lock().retry_after
    }

    /// Fails if the CA has rejected the last request.
    pub(super) fn check_last(&self) -> Result<(), Error> {
        self.rejections
            .lock()
            .last
            .clone()
            .map_or(Ok(()), |problem| Err(problem.into()))
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        url: &str,
    ) -> anyhow::Result<(T, HeaderMap)> {
        let request = Request::get(url).body(BodyWrapper::default())?;
        let (parts, body) = self.call(request).await?.into_parts();
        let document = serde_json::from_slice(&body).context("the CA's response is malformed")?;
        Ok((document, parts.headers))
    }

    /// Sends a request, and fails unless the CA accepts it.
    pub(super) async fn call(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Result<Response<Bytes>, Error> {
        let response = self.send(request).await.map_err(Error::Other)?;
        self.check_last().map(|()| response)
    }

    async fn send(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Result<Response<Bytes>, StdError> {
        let (mut parts, body) = self.client.send(request).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?;
        let body = body.to_bytes();
        let document = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        // The library panics on a malformed URL, and on a pause that overflows the clock.
        if let Some(url) = document["newNonce"]
            .as_str()
            .filter(|document| document.parse::<Uri>().is_err())
        {
            return Err(format!("the directory has the malformed URL {url:?}").into());
        }
        let pause = retry_after(&parts.headers);
        if let Some(seconds) = pause {
            parts.headers.insert(RETRY_AFTER, seconds.into());
        }
        let mut rejections = self.rejections.lock();
        rejections.last = None;
        if !parts.status.is_success() {
            rejections.retry_after = rejections.retry_after.max(pause.unwrap_or_default());
            rejections.last = Some(problem_of(parts.status.as_u16(), &document));
        }
        Ok(Response::from_parts(parts, body))
    }
}

impl instant_acme::HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let this = self.clone();
        Box::pin(async move {
            let (parts, body) = this.send(request).await.map_err(Error::Other)?.into_parts();
            match this.check_last() {
                // The library repeats the request with the nonce of this response.
                Err(Error::Api(it)) if kind(it.r#type.as_deref()) == "badNonce" => {}
                outcome => outcome?,
            }
            let body = Box::new(body);
            Ok(BytesResponse { parts, body })
        })
    }
}

/// Describes an error response, even if it comes from a proxy and has no problem document.
fn problem_of(status: u16, document: &Value) -> Problem {
    let text = |key: &str| document[key].as_str().map(str::to_owned);
    let mut detail = text("detail").unwrap_or_else(|| format!("HTTP status {status}"));
    if let Some(url) = text("instance") {
        detail += &format!(", see {url}");
    }
    Problem {
        r#type: text("type"),
        detail: Some(detail),
        status: Some(status),
        subproblems: Vec::deserialize(&document["subproblems"]).unwrap_or_default(),
    }
}

/// Parses the `Retry-After` header into a number of seconds from now.
pub(super) fn retry_after(headers: &HeaderMap) -> Option<u64> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let seconds: u64 = value.parse().ok().or_else(|| {
        let until = httpdate::parse_http_date(value).ok()?;
        Some(until.duration_since(system_now()).ok()?.as_secs())
    })?;
    Some(seconds.min(MAX_PAUSE))
}
