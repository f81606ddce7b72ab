//! Decides how many rounds of queued requests are in flight.
//!
//! A round takes all requests that are waiting, so few rounds mean large batches and little work per
//! request. That is best while a round is short. Between distant zones it takes tens of
//! milliseconds, and a request would wait that long for a round that it cannot join. So further
//! rounds start at a fixed interval, which near nodes rarely reach.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::mpsc::Receiver,
    time::{Instant, sleep_until},
};

/// The limits on concurrent rounds.
#[derive(Clone, Copy)]
pub(super) struct Overlap {
    /// Number of rounds that start as soon as there is a request.
    pub(super) immediate_rounds: usize,
    /// Time from the start of one round to the start of a round beyond that number.
    pub(super) interval: Duration,
    pub(super) max_rounds: usize,
}

impl Overlap {
    /// Runs rounds until the queue is closed. `start` gets the first request of a round, and takes
    /// the others from the queue.
    pub(super) async fn run<T, F: Future>(
        self,
        mut queue: Receiver<T>,
        mut start: impl FnMut(T, &mut Receiver<T>) -> F,
    ) {
        let mut rounds = FuturesUnordered::new();
        let mut started = Instant::now();
        loop {
            let running = rounds.len();
            let next = async {
                if running >= self.immediate_rounds {
                    sleep_until(started + self.interval).await;
                }
                queue.recv().await
            };
            tokio::select! {
                biased;
                Some(_) = rounds.next() => {}
                first = next, if running < self.max_rounds => {
                    let Some(first) = first else { return };
                    rounds.push(start(first, &mut queue));
                    started = Instant::now();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{sync::mpsc, time::sleep};

    use super::*;

    /// Queues a request every millisecond, and returns the first requests of the first five rounds.
    async fn first_requests(round_ms: u64) -> Vec<u32> {
        let overlap = Overlap {
            immediate_rounds: 1,
            interval: Duration::from_millis(10),
            max_rounds: 3,
        };
        let (sender, queue) = mpsc::channel(1_000);
        let mut firsts = Vec::new();
        let requests = async move {
            for number in 0..300 {
                sender.try_send(number).unwrap();
                sleep(Duration::from_millis(1)).await;
            }
        };
        let rounds = overlap.run(queue, |first, queue| {
            while queue.try_recv().is_ok() {}
            firsts.push(first);
            sleep(Duration::from_millis(round_ms))
        });
        tokio::join!(biased; requests, rounds);
        firsts[..5].to_vec()
    }

    #[tokio::test(start_paused = true)]
    async fn only_slow_rounds_overlap_and_their_number_is_limited() {
        assert_eq!(first_requests(4).await, [0, 1, 5, 9, 13]);
        assert_eq!(first_requests(25).await, [0, 1, 11, 21, 31]);
        assert_eq!(first_requests(100).await, [0, 1, 11, 21, 101]);
    }
}
