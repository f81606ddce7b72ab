//! Rejects the requests that name another host, on connections without TLS.
//!
//! A web page can make its own name resolve to this node, and then reads the responses with the
//! browser's place in the network (DNS rebinding). TLS prevents that, because the certificate does
//! not have the page's name.

use std::net::IpAddr;

use http::{Request, Response, StatusCode, Version, header::HOST, uri::Authority};
use tonic::body::Body;

use super::caller::Connection;
use crate::{readiness::is_health_check, telemetry::requests::is_grpc};

/// Returns the response to a request that is not for one of `names`, `localhost` or an IP address.
pub(super) fn rejection<B>(request: &Request<B>, names: &[String]) -> Option<Response<Body>> {
    let connection = request.extensions().get::<Connection>()?;
    let path = request.uri().path();
    // Browsers speak HTTP/2 only over TLS. A trusted proxy has its own names, and load balancers
    // send arbitrary ones in their health checks.
    let is_exempt = connection.is_tls
        || (request.version() == Version::HTTP_2 && is_grpc(request.headers()))
        || connection.route.trusted.is_some()
        || is_health_check(path);
    if is_exempt {
        return None;
    }
    let authority = match request.uri().authority() {
        Some(authority) => Some(authority.clone()),
        None => Authority::try_from(request.headers().get(HOST)?.as_bytes()).ok(),
    };
    if authority.is_some_and(|authority| is_own(authority.host(), names)) {
        return None;
    }
    let text = "this port has no TLS, and serves only the node's own host names; use an IP \
                address, or add the name to listen.names\n";
    let mut response = Response::new(Body::new(text.to_owned()));
    *response.status_mut() = StatusCode::MISDIRECTED_REQUEST;
    Some(response)
}

fn is_own(host: &str, names: &[String]) -> bool {
    let host = host.trim_matches(['[', ']']).trim_end_matches('.');
    let mut names = names
        .iter()
        .map(|name| name.trim_end_matches('.'))
        .chain(["localhost"]);
    host.parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_whole_names_are_own() {
        let names = ["cache.example".to_owned()];
        for host in ["Cache.Example.", "localhost", "192.0.2.1", "[::1]"] {
            assert!(is_own(host, &names), "{host}");
        }
        for host in [
            "cache",
            "cache.example.org",
            "localhost.example",
            "127.0.0.1.example",
            "",
        ] {
            assert!(!is_own(host, &names), "{host}");
        }
    }
}
