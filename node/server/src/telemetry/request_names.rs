//! The names of services, methods and status codes in metrics and traces.
//!
//! The lists are fixed, so that no client can add a label value. Anything that is not listed is
//! reported as `other`.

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

/// A gRPC service, as its package, its name and its methods.
type Service = (&'static str, &'static str, &'static [&'static str]);

/// The gRPC services that clients use.
const CLIENT_SERVICES: &[Service] = &[
    (
        "build.bazel.remote.execution.v2",
        "Capabilities",
        &["GetCapabilities"],
    ),
    (
        "build.bazel.remote.execution.v2",
        "ContentAddressableStorage",
        &[
            "FindMissingBlobs",
            "BatchUpdateBlobs",
            "BatchReadBlobs",
            "GetTree",
            "SplitBlob",
            "SpliceBlob",
        ],
    ),
    (
        "build.bazel.remote.execution.v2",
        "ActionCache",
        &["GetActionResult", "UpdateActionResult"],
    ),
    (
        "google.bytestream",
        "ByteStream",
        &["Read", "Write", "QueryWriteStatus"],
    ),
    (
        "build.bazel.remote.asset.v1",
        "Fetch",
        &["FetchBlob", "FetchDirectory"],
    ),
    (
        "build.bazel.remote.asset.v1",
        "Push",
        &["PushBlob", "PushDirectory"],
    ),
    (
        "buildstream.v2",
        "ReferenceStorage",
        &["GetReference", "UpdateReference", "Status"],
    ),
];

/// The gRPC services that peers, operators and tools use.
const OTHER_SERVICES: &[Service] = &[
    (
        "weir.cluster.v1",
        "Peer",
        &[
            "FindMissing",
            "Lacking",
            "NewestResult",
            "SizeOf",
            "FindResults",
            "ResultEvents",
            "Get",
            "GetBatch",
            "Put",
            "PutBatch",
            "Report",
            "Summaries",
            "List",
            "Offer",
            "CheckIn",
            "Scrub",
        ],
    ),
    (
        "weir.cluster.v1",
        "Raft",
        &[
            "Vote",
            "PreVote",
            "AppendEntries",
            "TransferLeader",
            "InstallSnapshot",
            "Forward",
            "ReadIndex",
            "AgreedState",
            "Compare",
            "Locate",
        ],
    ),
    (
        "weir.cluster.v1",
        "Admin",
        &[
            "Status",
            "CreateJoinToken",
            "RevokeJoinTokens",
            "RotateCa",
            "Drain",
            "Remove",
            "Relabel",
            "Finalize",
            "Settle",
            "Apply",
            "ListRefs",
            "RemoveRefs",
            "RestoreRefs",
            "PinRefs",
            "ListRemoved",
            "ReadBlobs",
            "PurgeBlobs",
            "ListPurges",
            "LiftPurges",
            "ListResults",
            "PurgeResults",
            "ExplainResult",
            "GetRetention",
            "SetRetention",
            "PlanRetention",
            "GetAccess",
            "SetAccess",
            "GetTokens",
            "EditTokens",
            "Plan",
            "Tail",
            "Diagnostics",
            "AddUpstream",
            "RemoveUpstream",
            "ListUpstreams",
            "GetArchive",
            "SetArchive",
            "RemoveArchive",
            "SyncArchive",
            "VerifyArchive",
            "VerifyRefs",
            "Scrub",
        ],
    ),
    (
        "weir.cluster.v1",
        "Pins",
        &["AddPin", "RemovePins", "PreviewRemovePins", "ListPins"],
    ),
    (
        "weir.cluster.v1",
        "Browse",
        &["FindArtifacts", "FindPrevious", "PeekBlobs"],
    ),
    (
        "weir.cluster.v1",
        "History",
        &["ListHistory", "Revert", "Blocks"],
    ),
    ("weir.cluster.v1", "Login", &["BeginLogin", "FinishLogin"]),
    ("weir.cluster.v1", "Acme", &["Exchange"]),
    (
        "weir.cluster.v1",
        "Backups",
        &[
            "WriteBackup",
            "PrepareRestore",
            "InspectValues",
            "RestorePins",
            "RestoreBlocks",
        ],
    ),
    ("weir.cluster.v1", "BuildLogs", &["Read", "Announce"]),
    ("weir.cluster.v1", "CaRotation", &["Inspect", "Step"]),
    ("weir.cluster.v1", "Joining", &["Join", "Identify"]),
    ("grpc.health.v1", "Health", &["Check", "Watch"]),
];

impl RequestName {
    /// Returns `true` for the protocols that build tools use.
    pub(super) fn is_build_protocol(self) -> bool {
        let mut services = CLIENT_SERVICES.iter();
        self.service.starts_with("http/") || services.any(|known| known.1 == self.service)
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
    let known = |path: &str| {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        let (package, service) = service.rsplit_once('.')?;
        let mut services = CLIENT_SERVICES.iter().chain(OTHER_SERVICES);
        let (_, service, methods) =
            services.find(|known| (known.0, known.1) == (package, service))?;
        let method = methods.iter().find(|known| **known == method)?;
        Some(RequestName { service, method })
    };
    known(path).unwrap_or(OTHER)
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
    CLIENT_SERVICES.iter().flat_map(|(_, service, methods)| {
        methods.iter().map(|method| RequestName { service, method })
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    /// The services in the compiled protocols that Weir does not serve.
    const NOT_SERVED: [&str; 2] = ["Execution", "Operations"];

    #[test]
    fn every_method_of_the_protocols_has_its_name() {
        let own = FileDescriptorSet::decode(weir_proto::DESCRIPTORS).unwrap();
        let health = FileDescriptorSet::decode(tonic_health::pb::FILE_DESCRIPTOR_SET).unwrap();
        let mut count = 0;
        for file in own.file.iter().chain(&health.file) {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let is_served = !NOT_SERVED.contains(&service.name());
                    let name = of_path(&path);
                    assert_eq!(name.method == method.name(), is_served, "{path}: {name:?}");
                    count += usize::from(is_served);
                }
            }
        }
        let services = CLIENT_SERVICES.iter().chain(OTHER_SERVICES);
        let named: usize = services.map(|(_, _, methods)| methods.len()).sum();
        assert_eq!(named, count, "a method is named that nothing has");
    }

    #[test]
    fn what_is_not_known_is_other() {
        for path in [
            "",
            "/",
            "/google.bytestream.ByteStream",
            "/google.bytestream.ByteStream/Erase",
            "/elsewhere.ByteStream/Read",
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
