//! Compares the checksum of this node's rows with those of the voters.
//!
//! Nodes that have applied the same entries have the same rows, unless one of them is damaged. That
//! may be the leader, so here a majority of the voters decides, and not the leader. A damaged node
//! serves no refs, gives up the leadership so that it sends no snapshot, and tells its successor,
//! which makes it [reload](super::comparison).

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::sleep;
use weir_core::NodeId;

use crate::{consensus::RaftConsensus, transport::progress::ProgressRequest};

const INTERVAL: Duration = Duration::from_secs(2);

/// The outcome of a comparison of rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Audit {
    #[default]
    Agreed,
    /// Some voter has other rows, and no version of them has a majority.
    Undecided,
    /// A majority of the voters has other rows. Only a reload ends this.
    Damaged,
}

impl Audit {
    /// Judges this node's checksum by those that are known of the `voters`, its own included.
    fn of(own: u64, known: &[u64], voters: usize) -> Self {
        let has_majority =
            |sum: &&u64| 2 * known.iter().filter(|number| number == sum).count() > voters;
        match known.iter().find(has_majority) {
            Some(sum) if *sum != own => Self::Damaged,
            None if known.iter().any(|sum| *sum != own) => Self::Undecided,
            _ => Self::Agreed,
        }
    }

    pub(crate) fn trouble(self) -> Option<&'static str> {
        match self {
            Self::Agreed => None,
            Self::Undecided => Some(
                "the node's refs differ from another voter's, and no majority tells which are \
                 damaged; start all voters, or compare `weir ref list --stale` and replace the \
                 node that lacks refs",
            ),
            Self::Damaged => Some("the node's refs are damaged, and it is about to reload them"),
        }
    }
}

/// Compares the rows at intervals, for as long as Raft runs.
pub(crate) async fn run(this: Arc<RaftConsensus>) {
    while this.metrics().running_state.is_ok() {
        sleep(INTERVAL).await;
        if *this.audit.lock() != Audit::Damaged
            && let Some(audit) = compare(&this).await
            && std::mem::replace(&mut *this.audit.lock(), audit) != audit
            && let Some(trouble) = audit.trouble()
        {
            tracing::error!("{trouble}");
        }
        if *this.audit.lock() == Audit::Damaged {
            this.hand_over().await;
        }
    }
}

async fn compare(this: &RaftConsensus) -> Option<Audit> {
    // A node that catches up replays memberships with other voters.
    this.may_vote().then_some(())?;
    let own = this.machine.checkpoint_near(u64::MAX)?;
    let request = ProgressRequest::Applied(own.index);
    let voters = this.raft.voter_ids();
    let queries = voters.map(NodeId).map(async |voter| {
        let theirs = if voter == this.me {
            own
        } else {
            this.network
                .progress(voter, &request)
                .await
                .ok()?
                .checkpoint?
        };
        theirs.rows.filter(|_| theirs.has_log_of(&own))
    });
    let sums = join_all(queries).await;
    let known = Vec::from_iter(sums.iter().flatten().copied());
    Some(Audit::of(own.rows?, &known, sums.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_the_voters_can_call_a_node_damaged() {
        for (known, voters, expected) in [
            (&[1][..], 3, Audit::Agreed),
            (&[1, 1, 2], 3, Audit::Agreed),
            (&[1, 2, 2], 3, Audit::Damaged),
            (&[2], 1, Audit::Damaged),
            (&[1, 2], 3, Audit::Undecided),
            (&[1, 2], 2, Audit::Undecided),
            (&[1, 2, 2], 5, Audit::Undecided),
        ] {
            assert_eq!(Audit::of(1, known, voters), expected, "{known:?}");
        }
    }
}
