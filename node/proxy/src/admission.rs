//! Decides who may use the proxy's credentials, and for what.

use http::{HeaderValue, header, request::Parts, uri::Authority};
use percent_encoding::percent_decode_str;
use weir_listener::telemetry::requests::is_grpc;
use weir_net::address::is_loopback;
use weir_protocols::http::is_cache_path;

/// The gRPC packages that build tools use. Weir's own package has the calls for operators.
const PACKAGES: [&str; 6] = [
    "build.bazel.remote.asset.v1",
    "build.bazel.remote.execution.v2",
    "buildstream.v2",
    "google.bytestream",
    "google.longrunning",
    "grpc.health.v1",
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rejection {
    /// Any page that the user opens can send requests to the loopback address.
    FromBrowser,
    NotForBuilds,
}

impl Rejection {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::FromBrowser => {
                "weir proxy serves no browsers, and only requests for 127.0.0.1 or localhost"
            }
            Self::NotForBuilds => {
                "weir proxy forwards only the requests of build tools; use the cache's own address"
            }
        }
    }
}

pub(crate) fn check(request: &Parts) -> Result<(), Rejection> {
    // Node.js sends `Sec-Fetch-Mode` and rclone sends `Referer`, so those prove nothing. A page
    // cannot remove these two.
    let mut marks = ["origin", "sec-fetch-site"].into_iter();
    if marks.any(|name| request.headers.contains_key(name)) || !names_loopback(request) {
        return Err(Rejection::FromBrowser);
    }
    let path = request.uri.path();
    let is_for_builds = if is_grpc(&request.headers) {
        is_build_method(path)
    } else {
        is_cache_path(path) && !has_parent_segment(path)
    };
    is_for_builds.then_some(()).ok_or(Rejection::NotForBuilds)
}

/// A page whose own name resolves to the loopback address sends that name (DNS rebinding).
fn names_loopback(request: &Parts) -> bool {
    let parse = |host: &HeaderValue| Authority::try_from(host.as_bytes()).ok();
    let in_header = || request.headers.get(header::HOST).and_then(parse);
    let authority = request.uri.authority().cloned().or_else(in_header);
    authority.is_some_and(|authority| is_loopback(authority.host().trim_matches(['[', ']'])))
}

fn is_build_method(path: &str) -> bool {
    let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let parts = path.strip_prefix('/').and_then(|path| {
        let (service, method) = path.split_once('/')?;
        Some((service.rsplit_once('.')?, method))
    });
    parts.is_some_and(|((package, service), method)| {
        PACKAGES.contains(&package) && is_name(service) && is_name(method)
    })
}

/// A load balancer may resolve `/kv/../metrics` before the server sees it.
fn has_parent_segment(path: &str) -> bool {
    let decoded = Vec::from_iter(percent_decode_str(path));
    let mut segments = decoded.split(|byte| b"/\\".contains(byte));
    segments.any(|segment| segment == b"..")
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::{Rejection::*, *};

    const GRPC: (&str, &str) = ("content-type", "application/grpc");
    const HTTP: (&str, &str) = ("sec-fetch-mode", "cors");

    fn outcome(host: &str, path: &str, (name, value): (&str, &str)) -> Result<(), Rejection> {
        let request = Request::get(path).header("host", host).header(name, value);
        check(&request.body(()).unwrap().into_parts().0)
    }

    #[test]
    fn only_the_routes_of_build_tools_are_forwarded() {
        for (path, header, is_forwarded) in [
            ("/google.bytestream.ByteStream/Read", GRPC, true),
            ("/buildstream.v2.ReferenceStorage/Status", GRPC, true),
            ("/kv/ccache/ab/cd..ef", HTTP, true),
            ("/weir.cluster.v1.Admin/Status", GRPC, false),
            ("/weir.cluster.v1.Pins/Pin", GRPC, false),
            (
                "/google.bytestream.A/../weir.cluster.v1.Admin/B",
                GRPC,
                false,
            ),
            ("/kv/ccache/key", GRPC, false),
            ("/weir.cluster.v1.Admin/Status", HTTP, false),
            ("/metrics", HTTP, false),
            ("/status", HTTP, false),
            ("/ui/dashboard", HTTP, false),
            ("/kv/../metrics", HTTP, false),
            ("/kv/a/%2e%2e%2f%2E./metrics", HTTP, false),
        ] {
            let expected = is_forwarded.then_some(()).ok_or(NotForBuilds);
            assert_eq!(outcome("127.0.0.1:1", path, header), expected, "{path}");
        }
    }

    #[test]
    fn requests_of_web_pages_are_rejected() {
        for (host, header, expected) in [
            ("localhost:1", HTTP, Ok(())),
            ("[::1]:1", HTTP, Ok(())),
            ("localhost:1", ("referer", "http://localhost:1/"), Ok(())),
            ("page.example:1", HTTP, Err(FromBrowser)),
            ("127.0.0.1.page.example", HTTP, Err(FromBrowser)),
            ("localhost:1", ("origin", "null"), Err(FromBrowser)),
            ("localhost:1", ("sec-fetch-site", "none"), Err(FromBrowser)),
        ] {
            assert_eq!(outcome(host, "/kv/a/b", header), expected, "{host}");
        }
    }
}
