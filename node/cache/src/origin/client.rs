//! GET requests that follow redirects, as far as the [`Guard`] allows.

use std::{
    fmt::Display,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use http::{
    HeaderValue, Request, Response, StatusCode,
    header::{ACCEPT, ACCEPT_ENCODING, LOCATION, RANGE},
};
use hyper::body::Incoming;
use tokio::time::timeout;
use url::{Host, Position, Url};
use weir_core::types::printable::printable;
use weir_net::{
    dial,
    outbound::{Outbound, http::Connector},
};

use super::{
    Failure, Location, STALL_TIMEOUT,
    guard::{Guard, Hop, is_tls, origin_text},
    gzip,
};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A response with the file, or with the range of it that was requested.
pub(super) struct Reply {
    pub(super) response: Response<Incoming>,
    pub(super) is_tls: bool,
    /// `true` if the body has to be decompressed.
    pub(super) is_gzip: bool,
    /// `true` if, after a redirect, headers were withheld that the client itself would have sent.
    pub(super) has_withheld_headers: bool,
}

#[derive(Default)]
pub(super) struct Client {
    connector: Connector,
}

impl Client {
    pub(super) async fn get(&self, location: &Location, guard: &Guard) -> Result<Reply, Failure> {
        let mut hop = guard.start(&location.url)?;
        loop {
            let url = hop.url();
            let request = request(&hop, location).map_err(|error| unreachable(url, error))?;
            let is_range = request.headers().contains_key(RANGE);
            let connector = self.connector(&hop, guard).await?;
            let sent = timeout(STALL_TIMEOUT, connector.send_once(request)).await;
            let sent = sent.map_err(|_| Failure::Stalled)?;
            let response = sent.map_err(|error| unreachable(url, error))?;
            match response.status() {
                status
                    if status == StatusCode::OK
                        || (is_range && status == StatusCode::PARTIAL_CONTENT) =>
                {
                    return Ok(Reply {
                        is_tls: is_tls(url),
                        is_gzip: gzip::is_coding_of(response.headers(), [&location.url, url]),
                        has_withheld_headers: !hop.carries_credentials()
                            && location.withholds_headers(),
                        response,
                    });
                }
                status if matches!(status.as_u16(), 301..=303 | 307 | 308) => {
                    let target = response.headers().get(LOCATION);
                    let target =
                        target.and_then(|value| std::str::from_utf8(value.as_bytes()).ok());
                    hop = guard.redirect(&hop, target.ok_or(Failure::InvalidRedirect)?)?;
                }
                status => return Err(Failure::Status(status)),
            }
        }
    }

    async fn connector(&self, hop: &Hop, guard: &Guard) -> Result<Connector, Failure> {
        let url = hop.url();
        let host = url.host_str().ok_or(Failure::NotAllowed)?;
        let port = url.port_or_known_default().unwrap_or_default();
        Ok(
            if Outbound::current().proxy_resolves_download(host, port, is_tls(url)) {
                self.connector.clone()
            } else {
                self.connector.only_to(resolve(hop, guard).await?)
            },
        )
    }
}

/// Resolves a request's host, and returns the allowed addresses. The name is resolved only here, so
/// its addresses cannot change between the check and the connection.
async fn resolve(hop: &Hop, guard: &Guard) -> Result<Vec<SocketAddr>, Failure> {
    let url = hop.url();
    let port = url.port_or_known_default().unwrap_or_default();
    let name = match url.host().ok_or(Failure::NotAllowed)? {
        // An address in a `Hop` is one that the operator has listed.
        Host::Ipv4(address) => return Ok(vec![(IpAddr::V4(address), port).into()]),
        Host::Ipv6(address) => return Ok(vec![(IpAddr::V6(address), port).into()]),
        Host::Domain(name) => name,
    };
    let found = timeout(LOOKUP_TIMEOUT, dial::resolve((name, port))).await;
    let found = found.map_err(|_| unreachable(url, "the DNS lookup timed out"))?;
    let mut allowed = found.map_err(|error| unreachable(url, error))?;
    allowed.retain(|address| guard.allows_resolved(address.ip()));
    if allowed.is_empty() {
        Err(Failure::NotPublic(origin_text(url)))
    } else {
        Ok(allowed)
    }
}

fn request(hop: &Hop, location: &Location) -> http::Result<Request<()>> {
    let url = hop.url();
    let without_user = &url[Position::BeforeHost..Position::AfterQuery];
    let mut request = Request::get(format!("{}://{without_user}", url.scheme()))
        .header(ACCEPT_ENCODING, gzip::accepted_for([&location.url, url]))
        .body(())?;
    let headers = request.headers_mut();
    let given: Vec<_> = if hop.carries_credentials() {
        location.headers.iter().collect()
    } else {
        location.headers_elsewhere().collect()
    };
    for (name, value) in given {
        headers.append(name, value.clone());
    }
    headers
        .entry(ACCEPT)
        .or_insert(HeaderValue::from_static("*/*"));
    Ok(request)
}

fn unreachable(url: &Url, cause: impl Display) -> Failure {
    let origin = origin_text(url);
    let cause = cause.to_string();
    // A TLS error quotes the names in the server's certificate.
    let cause = format!("{:.256}", printable(&cause));
    Failure::Unreachable { origin, cause }
}
