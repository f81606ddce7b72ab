//! Deadlines of calls between nodes, each stated in this place alone.
//!
//! [`super::Peers`] keep them: whoever calls a peer gets an answer or an error in time.
//! Callers may give up earlier, never later: a read asks another node, and a status goes
//! on without one. Replication sets [`STEP_DEADLINE`] for the own disk too, which may hang.

use std::{future::Future, time::Duration};

use tokio::time::timeout;
use weir_core::{Error, NodeId};

/// Deadline of an answer from memory: a starved but living node was seen to need
/// some seconds, and clients notice more as a hang.
pub(crate) const LOOKUP_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline of each step that needs a disk: to begin, to take or give a buffer, to
/// commit. A busy node has its callers wait, and clients usually grant twice as
/// much. Other calls find out whether a silent node lives.
pub(crate) const STEP_DEADLINE: Duration = Duration::from_secs(30);
/// Deadline of each step of repair: it has other sources, and comes back.
pub(crate) const REPAIR_DEADLINE: Duration = Duration::from_secs(10);

/// Runs a call to a node; silence past the deadline is [`Error::Unreachable`].
pub(crate) async fn with_deadline<T>(
    deadline: Duration,
    node: NodeId,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    timeout(deadline, call).await.unwrap_or_else(|_| {
        let cause = format!("no response for {deadline:?}");
        Err(Error::Unreachable { node, cause })
    })
}
