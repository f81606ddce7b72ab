//! The two connections to a node, which keep lookups from queueing behind blobs.

use http::request::Parts;
use weir_listener::telemetry::requests::is_grpc;

#[derive(Clone, Copy)]
pub(super) enum Lane {
    Lookups,
    Transfers,
}

impl Lane {
    pub(super) fn of(request: &Parts) -> Self {
        let (_, method) = request.uri.path().rsplit_once('/').unwrap_or_default();
        let carries_blobs =
            ["Read", "Write", "BatchReadBlobs", "BatchUpdateBlobs"].contains(&method);
        if carries_blobs || !is_grpc(&request.headers) {
            Self::Transfers
        } else {
            Self::Lookups
        }
    }

    /// Returns the bytes of a response that the server may send before they are read.
    pub(super) fn window_bytes(self) -> u32 {
        match self {
            // The proxy cancels GetTree after one page, and this much of the rest may arrive in vain.
            Self::Lookups => 512 << 10,
            // This allows one stream 40 MB/s at a round trip of 100 ms.
            Self::Transfers => 4 << 20,
        }
    }
}
