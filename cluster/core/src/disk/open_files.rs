//! The process's limit of open files, and how a node divides it.
//!
//! Each use that grows with the load or the store size gets a fixed share. The remaining quarter is
//! reserved for Raft, the peer and admin ports, and connections to other nodes, so that clients
//! cannot starve them.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Maximum number of sealed segments that stay open, which covers 256 GiB at the default segment
/// size. Reading any other segment costs an additional `open` call.
const MAX_OPEN_SEGMENTS: usize = 4_096;

/// The maximum number of open files for each purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenFiles {
    pub limit: usize,
    /// Maximum number of connections on all client ports combined.
    pub client_connections: usize,
    /// Maximum number of large blobs that are being read or written concurrently.
    pub large_blobs: usize,
    pub segments: usize,
}

impl OpenFiles {
    /// Divides the process's current open file limit into shares.
    pub fn of_process() -> Self {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self::of(limit.min(i32::MAX as u64) as usize)
    }

    pub fn of(limit: usize) -> Self {
        let eighth = (limit / 8).max(1);
        let segments = eighth.min(MAX_OPEN_SEGMENTS);
        Self {
            limit,
            client_connections: 3 * eighth,
            large_blobs: 2 * eighth,
            segments,
        }
    }

    /// Returns the maximum number of temporary files for slow clients. They count against the
    /// remaining quarter of the limit.
    #[must_use]
    pub fn temporary(&self) -> usize {
        (self.limit / 16).max(1)
    }

    /// Returns the smallest open file limit that allows the given number of client connections.
    pub fn limit_for(client_connections: usize) -> usize {
        client_connections.div_ceil(3).saturating_mul(8)
    }
}

/// Raises the soft open file limit to the hard limit. Many systems start processes with a soft
/// limit of 1,024.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, open_files = ?limit.current, "cannot raise the limit of open files");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_leave_a_quarter_and_the_advised_limit_is_the_least_that_suffices() {
        for limit in [64, 1_024, 20_000, 524_288] {
            let files = OpenFiles::of(limit);
            assert!(files.client_connections + files.large_blobs + files.segments <= limit / 4 * 3);
        }
        let advised = OpenFiles::limit_for(8_192);
        assert!(OpenFiles::of(advised).client_connections >= 8_192);
        assert!(OpenFiles::of(advised - 1).client_connections < 8_192);
    }
}
