//! View watcher: turns each agreed state into a new view.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use weir_core::{Epoch, NodeId, blocking, task::spawn};

use super::view::View;
use crate::ClusterState;

/// Spawns a task that keeps a view up to date with the agreed state. The task ends when the state's
/// sender or the view's last receiver is dropped.
#[must_use]
pub fn watch(
    me: NodeId,
    mut states: watch::Receiver<Arc<ClusterState>>,
) -> watch::Receiver<Arc<View>> {
    let first = states.borrow_and_update().clone();
    let (sender, receiver) = watch::channel(Arc::new(View::from_state(me, &first, None)));
    spawn(async move {
        loop {
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                () = sender.closed() => return,
            }
            let state = states.borrow_and_update().clone();
            let previous = sender.borrow().clone();
            // Computing a placement takes milliseconds of CPU time, so keep it off the threads that
            // serve requests.
            let computed = blocking::run(move || View::from_state(me, &state, Some(&previous)));
            match computed.await {
                Ok(view) => {
                    tracing::info!(epoch = %view.epoch(), nodes = view.state().members.len(), "view changed");
                    sender.send_replace(Arc::new(view));
                }
                // The runtime is shutting down.
                Err(_) => return,
            }
        }
    });
    receiver
}

/// Waits until the view has reached `epoch`. Returns `false` on timeout.
pub async fn at_least(
    views: &mut watch::Receiver<Arc<View>>,
    epoch: Epoch,
    max_wait: Duration,
) -> bool {
    let waiting = views.wait_for(|view| view.epoch() >= epoch);
    matches!(tokio::time::timeout(max_wait, waiting).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::states::{epoch_of, node, state_of};

    #[tokio::test]
    async fn the_watch_follows_the_state() {
        let first = state_of(&["a", "b", "c"], 3, 2);
        let (sender, states) = watch::channel(Arc::clone(&first));
        let mut views = watch(node(1), states);
        assert_eq!(views.borrow().epoch(), Epoch(1));
        sender.send_replace(epoch_of(&first, &[1, 2]));
        assert!(at_least(&mut views, Epoch(2), Duration::from_secs(60)).await);
        assert_eq!(views.borrow().placements().len(), 2);
        drop(sender);
        while views.changed().await.is_ok() {}
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_view_ends() {
        let view = View::from_state(node(1), &state_of(&["a"], 3, 2), None);
        let (_sender, mut views) = watch::channel(Arc::new(view));
        assert!(!at_least(&mut views, Epoch(2), Duration::from_secs(1)).await);
    }
}
