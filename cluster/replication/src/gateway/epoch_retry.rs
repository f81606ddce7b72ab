//! Retries of a request that a node rejected with [`Error::StaleEpoch`].

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use weir_core::{Epoch, Error, NodeId};
use weir_metadata::placement::view::{self, View};

/// Maximum number of retries of one request. Each retry implies another membership change during
/// the request. Nodes that join together start one epoch each, so a few in a row are normal. Beyond
/// that, an error is better for the caller than a request that never ends.
const MAX_RETRIES: usize = 3;

/// Maximum time to wait for a newer view. Views follow Raft, which lags by only milliseconds when
/// it is healthy.
pub(crate) const VIEW_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the newest epoch reported by any `StaleEpoch` error in `errors`.
pub(super) fn newest_epoch_in<'a>(errors: impl Iterator<Item = &'a Error>) -> Option<Epoch> {
    let named = errors.filter_map(|error| match error {
        Error::StaleEpoch { ours, .. } => Some(*ours),
        _ => None,
    });
    named.max()
}

/// Returns the newest epoch that any of the failed nodes reported in a `StaleEpoch` error.
pub(super) fn newer_epoch(failed: &[(NodeId, Error)]) -> Option<Epoch> {
    newest_epoch_in(failed.iter().map(|(_, error)| error))
}

/// The retry budget of one request.
#[derive(Default)]
pub(crate) struct EpochRetry {
    retries: usize,
}

impl EpochRetry {
    /// Uses up one retry, and waits for a view of at least `epoch`, which the rejecting node
    /// reported. Returns `None` if the budget is exhausted or no such view arrives in time.
    pub(crate) async fn next_view(
        &mut self,
        views: &watch::Receiver<Arc<View>>,
        epoch: Epoch,
    ) -> Option<Arc<View>> {
        if self.is_exhausted() {
            return None;
        }
        self.retries += 1;
        let mut views = views.clone();
        view::at_least(&mut views, epoch, VIEW_TIMEOUT)
            .await
            .then(|| views.borrow().clone())
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.retries >= MAX_RETRIES
    }
}

#[cfg(test)]
mod tests {
    use weir_metadata::testing::states::{epoch_of, node, state_of};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_retry_waits_for_the_named_epoch_until_the_budget_is_spent() {
        let state = state_of(&["a", "b", "c"], 3, 2);
        let view = |state| Arc::new(View::from_state(node(1), &state, None));
        let (sender, views) = watch::channel(view(Arc::clone(&state)));
        let mut retry = EpochRetry::default();
        assert!(retry.next_view(&views, Epoch(2)).await.is_none());

        let publish = async {
            tokio::time::sleep(VIEW_TIMEOUT / 2).await;
            sender.send_replace(view(epoch_of(&state, &[1, 2])));
        };
        let (newer, ()) = tokio::join!(retry.next_view(&views, Epoch(2)), publish);
        assert_eq!(newer.unwrap().epoch(), Epoch(2));

        for _ in 2..MAX_RETRIES {
            assert!(retry.next_view(&views, Epoch(2)).await.is_some());
        }
        assert!(retry.next_view(&views, Epoch(2)).await.is_none());
    }
}
