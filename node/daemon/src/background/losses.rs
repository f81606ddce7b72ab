//! Reacts when this node's store may have lost a blob: wakes repair, and requests retention passes
//! until one has checked the pinned refs.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};
use weir_core::{Error, NodeId, background::Task};
use weir_metadata::{ClusterState, Command, consensus::Consensus};
use weir_replication::repair::Repair;

use weir_store::LocalStore;

/// The first request is made at once. The pause between further ones doubles from the first value
/// to the second, because a failing disk would otherwise keep passes running all the time.
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// Runs until the node stops.
pub(super) async fn follow(
    me: NodeId,
    store: Arc<LocalStore>,
    repair: Arc<Repair>,
    consensus: Arc<dyn Consensus>,
    task: Task,
) {
    let damaged = store.damage_notify();
    let found = Notify::new();
    let refetch = async {
        loop {
            damaged.notified().await;
            let _run = task.begin();
            repair.wake();
            found.notify_one();
        }
    };
    let check = async {
        let mut check = PinCheck::new(me, &*consensus, &task);
        loop {
            let Some(loss) = store.unchecked_loss() else {
                found.notified().await;
                continue;
            };
            match check.run().await {
                Ok(()) => store.set_checked(loss),
                Err(error) => {
                    tracing::debug!(%error, "cannot have the pinned refs checked; will retry");
                    sleep(MIN_PAUSE).await;
                }
            }
        }
    };
    let ((), ()) = tokio::join!(refetch, check);
}

struct PinCheck<'a> {
    me: NodeId,
    consensus: &'a dyn Consensus,
    task: &'a Task,
    next_request: Instant,
    pause: Duration,
}

impl<'a> PinCheck<'a> {
    fn new(me: NodeId, consensus: &'a dyn Consensus, task: &'a Task) -> Self {
        Self {
            me,
            consensus,
            task,
            next_request: Instant::now(),
            pause: MIN_PAUSE,
        }
    }

    /// Returns once a pass that began after this call has reached this node, or if nothing has ever
    /// been pinned.
    async fn run(&mut self) -> Result<(), Error> {
        self.consensus.barrier().await?;
        let me = self.me;
        let mut states = self.consensus.state();
        let since = states.borrow().retention.changed;
        let is_checked = |state: &ClusterState| {
            let retention = &state.retention;
            retention.pinned == 0
                || (retention.covered > since
                    && retention.reached.get(&me) == Some(&retention.pass))
        };
        loop {
            // A request restarts a running pass, so nodes that crash often could keep it from
            // ending.
            let idle =
                states.wait_for(|state| is_checked(state) || !state.retention.is_pass_pending());
            let is_done = idle.await.map(|state| is_checked(&state));
            if is_done.map_err(|_| Error::Fenced("the node is stopping".into()))? {
                return Ok(());
            }
            if Instant::now() < self.next_request {
                sleep_until(self.next_request).await
            } else {
                self.request().await?
            }
        }
    }

    async fn request(&mut self) -> Result<(), Error> {
        tracing::info!("this node may have lost blobs: requesting a check of the pinned refs");
        let proposal = self.consensus.propose(Command::RequestPass);
        self.task.run(proposal).await?;
        if self.next_request.elapsed() > MAX_PAUSE {
            self.pause = MIN_PAUSE;
        }
        self.next_request = Instant::now() + self.pause;
        self.pause = MAX_PAUSE.min(2 * self.pause);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::background::pin_check::tests::{cluster_with_pin, end_pass};

    #[tokio::test(start_paused = true)]
    async fn only_a_later_pass_that_reaches_the_node_ends_the_check() {
        let consensus = cluster_with_pin().await;
        let task = Task::new("damaged-copies");
        consensus.propose(Command::RequestPass).await.unwrap();
        let checking = Arc::clone(&consensus);
        let check =
            tokio::spawn(async move { PinCheck::new(NodeId(2), &*checking, &task).run().await });
        // The first pass began too early, and the second misses the node.
        for nodes in [&[1, 2, 3][..], &[1, 3], &[1, 2]] {
            sleep(2 * MIN_PAUSE).await;
            assert!(!check.is_finished());
            assert!(end_pass(&consensus, nodes).await);
        }
        check.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_disk_requests_passes_ever_more_rarely() {
        let consensus = cluster_with_pin().await;
        let task = Task::new("damaged-copies");
        let checking = Arc::clone(&consensus);
        tokio::spawn(async move {
            let mut check = PinCheck::new(NodeId(2), &*checking, &task);
            while check.run().await.is_ok() {}
        });
        let mut passes_by_hour = [0, 0];
        for second in 0..7_200 {
            sleep(Duration::from_secs(1)).await;
            passes_by_hour[second / 3_600] += u32::from(end_pass(&consensus, &[1, 2, 3]).await);
        }
        assert_eq!(passes_by_hour, [14, 6]);
    }
}
