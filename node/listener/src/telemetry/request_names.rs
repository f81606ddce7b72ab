//! The names of services, methods and status codes in metrics and traces.
//!
//! The names are fixed at compile time, so that no client can add a label value. Those of gRPC
//! methods come from the Protobuf descriptors. Anything else is reported as `other`.

use std::{collections::BTreeSet, sync::LazyLock};

use prost::Message;
use prost_types::FileDescriptorSet;

/// The service and method name under which a request is counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RequestName {
    pub(super) service: &'static str,
    pub(super) method: &'static str,
}

pub(super) const OTHER: RequestName = RequestName {
    service: "other",
    method: "other",
};

/// The status of a call that ended before its response was complete.
pub(super) const CANCELLED: &str = "CANCELLED";
/// The status of a call whose response had no valid status.
pub(super) const UNKNOWN: &str = "UNKNOWN";

/// The names of the gRPC status codes, indexed by number.
const CODES: [&str; 17] = [
    "OK",
    CANCELLED,
    UNKNOWN,
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// The gRPC services that clients use. Peers, operators and tools use the others.
const CLIENT_SERVICES: [&str; 7] = [
    "Capabilities",
    "ContentAddressableStorage",
    "ActionCache",
    "ByteStream",
    "Fetch",
    "Push",
    "ReferenceStorage",
];

/// The services in the compiled protocols that Weir does not serve.
const UNSERVED_SERVICES: [&str; 2] = ["Execution", "Operations"];

/// The request paths of all gRPC methods that Weir serves.
static METHOD_PATHS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let files = [
        weir_proto::DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
    ]
    .into_iter()
    .map(|bytes| FileDescriptorSet::decode(bytes).expect("compiled descriptors are valid"))
    .flat_map(|set| set.file);
    let mut paths = BTreeSet::new();
    for file in files {
        let services = file.service.iter();
        for service in services.filter(|proto| !UNSERVED_SERVICES.contains(&proto.name())) {
            let prefix = format!("/{}.{}/", file.package(), service.name());
            paths.extend(
                service
                    .method
                    .iter()
                    .map(|proto| prefix.clone() + proto.name()),
            );
        }
    }
    paths
});

impl RequestName {
    /// Returns `true` for the protocols that build tools use.
    pub(super) fn is_build_protocol(self) -> bool {
        self.service.starts_with("http/") || CLIENT_SERVICES.contains(&self.service)
    }
}

impl std::fmt::Display for RequestName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.service, self.method)
    }
}

/// Returns `true` for a status that is not an error. A cache miss is not an error.
pub fn is_success(code: &str) -> bool {
    matches!(code, "OK" | "NOT_FOUND" | "2xx" | "3xx" | "404")
}

/// Returns the name of the gRPC method with the request path `/package.Service/Method`.
pub(super) fn of_path(path: &str) -> RequestName {
    let known = METHOD_PATHS.get(path).and_then(|path| {
        let (service, method) = path.rsplit_once('/')?;
        let (_package, service) = service.rsplit_once('.')?;
        Some(RequestName { service, method })
    });
    known.unwrap_or(OTHER)
}

/// Returns the name of a plain HTTP request. The services of the HTTP cache API are `http/cas`,
/// `http/ac` and `http/kv`.
pub(super) fn of_http(method: &http::Method, path: &str) -> RequestName {
    const METHODS: [&str; 7] = ["GET", "HEAD", "PUT", "POST", "DELETE", "PROPFIND", "MKCOL"];
    let known = METHODS.iter().find(|known| **known == method.as_str());
    RequestName {
        service: match path.rsplit('/').skip(1).find(|part| !part.is_empty()) {
            _ if path.trim_start_matches('/').starts_with("kv/") => "http/kv",
            Some("cas") => "http/cas",
            Some("ac") => "http/ac",
            _ => "http",
        },
        method: known.copied().unwrap_or(OTHER.method),
    }
}

/// Returns the name of the status code in a `grpc-status` header.
pub(super) fn of_grpc_status(value: &[u8]) -> &'static str {
    let number = std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse::<usize>().ok());
    number
        .and_then(|number| CODES.get(number).copied())
        .unwrap_or(UNKNOWN)
}

pub(super) fn of_grpc_code(code: tonic::Code) -> &'static str {
    CODES[code as usize]
}

/// Returns the class of an HTTP status. 404 has its own class, because a cache miss is not an
/// error.
pub(super) fn of_http_status(status: http::StatusCode) -> &'static str {
    match status.as_u16() {
        ..200 => "1xx",
        200..300 => "2xx",
        300..400 => "3xx",
        404 => "404",
        400..500 => "4xx",
        500.. => "5xx",
    }
}

/// Returns the methods whose metrics are initialized to zero, so that their first error shows up in
/// a rate. SplitBlob and SpliceBlob are omitted, because few clients use them and each would add
/// twenty lines to every page.
pub(super) fn initialized_to_zero() -> impl Iterator<Item = RequestName> {
    of_clients().filter(|name| !matches!(name.method, "SplitBlob" | "SpliceBlob"))
}

/// Returns all methods of the services that clients use.
pub(super) fn of_clients() -> impl Iterator<Item = RequestName> {
    let names = METHOD_PATHS.iter().map(|path| of_path(path));
    names.filter(|name| name.is_build_protocol())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_method_is_named_without_its_package() {
        for (path, name) in [
            ("/google.bytestream.ByteStream/Read", "ByteStream/Read"),
            ("/weir.cluster.v1.BuildLogs/Read", "BuildLogs/Read"),
            ("/grpc.health.v1.Health/Check", "Health/Check"),
        ] {
            assert_eq!(of_path(path).to_string(), name);
        }
    }

    #[test]
    fn every_client_service_is_in_the_descriptors() {
        let services: BTreeSet<_> = of_clients().map(|name| name.service).collect();
        assert_eq!(services, CLIENT_SERVICES.into());
    }

    #[test]
    fn what_is_not_known_is_other() {
        for path in [
            "",
            "/",
            "/google.bytestream.ByteStream",
            "/google.bytestream.ByteStream/Erase",
            "/elsewhere.ByteStream/Read",
            "/build.bazel.remote.execution.v2.Execution/Execute",
            "/google.longrunning.Operations/GetOperation",
            "google.bytestream.ByteStream/Read",
        ] {
            assert_eq!(of_path(path), OTHER, "{path}");
        }
        let brew = http::Method::from_bytes(b"BREW").unwrap();
        assert_eq!(of_http(&brew, "/").method, "other");
        for (path, service) in [
            ("/main/cas/0123", "http/cas"),
            ("/ac/0123", "http/ac"),
            ("/kv/ccache/ac/0123", "http/kv"),
            ("//kv/ccache/0123", "http/kv"),
            ("/cas//0123", "http/cas"),
            ("/cas", "http"),
            ("/metrics", "http"),
        ] {
            assert_eq!(of_http(&http::Method::GET, path).service, service);
        }
        for (status, name) in [
            ("0", "OK"),
            ("14", "UNAVAILABLE"),
            ("17", UNKNOWN),
            ("", UNKNOWN),
        ] {
            assert_eq!(of_grpc_status(status.as_bytes()), name);
        }
    }
}
