//! The deadlines of all calls between nodes.
//!
//! Implementations of [`super::Peers`] enforce them, so every call to a peer returns a response or
//! an error in time. Callers may give up earlier, but never later: a read tries another node, and a
//! status query omits the node. Replication also applies [`STEP_DEADLINE`] to the local disk, which
//! may hang.
//!
//! A deadline starts again whenever the call reports [`progress`], so a busy disk fails no read.

use std::{future::Future, pin::pin, time::Duration};

use weir_core::{Error, NodeId, progress};

/// Deadline of a call that is served from memory. A live but CPU-starved node has been seen to need
/// several seconds, and clients would perceive a longer wait as a hang.
pub(crate) const LOOKUP_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline of each step that needs a disk: starting a transfer, sending or receiving a buffer, and
/// committing. A busy node makes its callers wait, and client timeouts are usually twice as long.
/// Separate probes detect whether an unresponsive node is dead.
pub(crate) const STEP_DEADLINE: Duration = Duration::from_secs(30);
/// Deadline of each step of repair, which can use other sources or retry later.
pub(crate) const REPAIR_DEADLINE: Duration = Duration::from_secs(10);

/// Runs a call to `node`, and fails with [`Error::Unreachable`] if it has neither finished nor made
/// progress for `deadline`.
pub(crate) async fn with_deadline<T>(
    deadline: Duration,
    node: NodeId,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    progress::timeout(deadline, pin!(call))
        .await
        .unwrap_or_else(|| {
            let cause = format!("no response for {deadline:?}");
            Err(Error::Unreachable { node, cause })
        })
}
