//! The process's limit of open files, and how a node divides it.
//!
//! Whatever grows with the load or with the store gets a share. The remaining quarter is for
//! Raft, the peer and admin ports, and connections to other nodes, so that clients cannot take
//! those away.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Most sealed segments that stay open: 256 GiB of the default size. Reading any other one costs
/// an `open` more.
const SEGMENTS_MAX: usize = 4_096;

/// Most open files for each use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenFiles {
    pub limit: usize,
    /// Of all client ports together.
    pub client_connections: usize,
    /// Large blobs that are being read or written.
    pub large_blobs: usize,
    pub segments: usize,
}

impl OpenFiles {
    /// The shares of the current limit.
    pub fn of_process() -> Self {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self::of(limit.min(i32::MAX as u64) as usize)
    }

    pub fn of(limit: usize) -> Self {
        let eighth = (limit / 8).max(1);
        let segments = eighth.min(SEGMENTS_MAX);
        Self {
            limit,
            client_connections: 3 * eighth,
            large_blobs: 2 * eighth,
            segments,
        }
    }

    /// Most temporary files of slow clients. They come out of the remaining quarter.
    #[must_use]
    pub fn temporary(&self) -> usize {
        (self.limit / 16).max(1)
    }

    /// The smallest limit that allows so many client connections.
    pub fn limit_for(client_connections: usize) -> usize {
        client_connections.div_ceil(3).saturating_mul(8)
    }
}

/// Raises the soft limit to the hard one. Many systems start processes with 1,024.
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
