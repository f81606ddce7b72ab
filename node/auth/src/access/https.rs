//! Sends a single request to an identity provider, to fetch its metadata, its public keys or a
//! token.
//!
//! Only the configured address is called: redirects are not followed.

use std::{fmt, net::IpAddr, time::Duration};

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use http::{
    Request, Response, StatusCode, Uri,
    header::{ACCEPT, AUTHORIZATION},
};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use rustls::pki_types::CertificateDer;
use tokio::time::timeout;
use weir_net::outbound::http::{Connector, HttpClient};

/// Timeout of the whole request. A build may be waiting for it.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response. A key set with certificates is about 10 KiB.
const MAX_BYTES: usize = 256 << 10;

/// A URL whose responses cannot be tampered with in transit: HTTPS, or HTTP on loopback.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SecureUrl {
    uri: Uri,
}

impl SecureUrl {
    /// Parses and validates a URL. The error describes the expected form.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let expected = "expected a URL that begins with https:// (or http:// for loopback)";
        let uri: Uri = text.trim().parse().map_err(|_| expected)?;
        let authority = uri.authority().ok_or(expected)?;
        if authority.as_str().contains('@') {
            return Err("expected a URL without a user name or password");
        }
        if authority.port().is_none() && authority.as_str() != authority.host() {
            return Err("expected a port from 1 to 65535");
        }
        // Access rules contain these URLs, so every version must accept the same ones.
        let host = authority.host().trim_matches(['[', ']']);
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        match uri.scheme_str() {
            Some("https") => Ok(Self { uri }),
            Some("http") if is_loopback => Ok(Self { uri }),
            _ => Err(expected),
        }
    }

    pub(super) fn with_query(&self) -> String {
        self.uri.to_string()
    }

    /// Fetches the URL and returns the response body. Fails unless the status is 200. The server's
    /// certificate must be issued by one of `cas` or, if `cas` is empty, by a CA that the system
    /// trusts.
    pub async fn get(
        &self,
        cas: &[CertificateDer<'static>],
        bearer: Option<&str>,
    ) -> anyhow::Result<Bytes> {
        let mut request = Request::get(&self.uri).header(ACCEPT, "application/json");
        if let Some(token) = bearer {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let response = send(cas, request.body(Bytes::new())?).await?;
        let status = response.status();
        ensure!(status == StatusCode::OK, "the response is {status}");
        Ok(response.into_body())
    }
}

/// Sends a request to a [`SecureUrl`], and reads the whole response.
pub(super) async fn send(
    cas: &[CertificateDer<'static>],
    request: Request<Bytes>,
) -> anyhow::Result<Response<Bytes>> {
    SecureUrl::parse(&request.uri().to_string()).map_err(anyhow::Error::msg)?;
    let exchange = async {
        let client = HttpClient::new(Connector::trusting(cas));
        let (head, body) = client.send(request.map(Full::new)).await?.into_parts();
        let status = head.status;
        ensure!(
            !status.is_redirection(),
            "the response is {status}; use the URL that it leads to"
        );
        match Limited::new(body, MAX_BYTES).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => Err(anyhow!(
                "the response is larger than {} KiB",
                MAX_BYTES >> 10
            )),
            Err(error) => Err(anyhow::Error::from_boxed(error)),
        }
    };
    timeout(TIMEOUT, exchange)
        .await
        .map_err(|_| anyhow!("no complete response within {} seconds", TIMEOUT.as_secs()))?
}

/// Formats the URL without its query string, which may contain a secret.
impl fmt::Display for SecureUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = self.with_query();
        f.write_str(whole.split('?').next().unwrap_or_default())
    }
}
