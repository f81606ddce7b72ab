//! Runs the concurrent calls of one request without spawning a task for each.

use std::{
    collections::VecDeque,
    future::poll_fn,
    mem,
    pin::pin,
    task::{Context, Poll},
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::runtime::Handle;
use weir_core::task::spawn;

/// A set of calls to owners, polled by the request's own task.
///
/// When this is dropped, unfinished calls continue in the background, so that copies are written
/// and leases renewed on the slowest owner too. Each call must have a deadline.
pub(crate) struct Calls<T: Send + 'static> {
    running: FuturesUnordered<BoxFuture<'static, T>>,
    finished: VecDeque<T>,
}

impl<T: Send + 'static> Calls<T> {
    pub(crate) fn new() -> Self {
        Self {
            running: FuturesUnordered::new(),
            finished: VecDeque::new(),
        }
    }

    pub(crate) fn push(&mut self, call: impl Future<Output = T> + Send + 'static) {
        self.running.push(call.boxed());
    }

    /// Returns `true` if [`Self::next`] has returned the outcome of every call.
    pub(crate) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.finished.is_empty()
    }

    /// Returns the outcome of the next call to finish, or `None` if no call is left. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<T> {
        poll_fn(|context| {
            self.advance(context);
            match self.finished.pop_front() {
                None if !self.running.is_empty() => Poll::Pending,
                outcome => Poll::Ready(outcome),
            }
        })
        .await
    }

    /// Awaits `wait`, and keeps polling the calls in the meantime.
    pub(crate) async fn run_during<R>(&mut self, wait: impl Future<Output = R>) -> R {
        let mut wait = pin!(wait);
        poll_fn(|context| {
            self.advance(context);
            wait.as_mut().poll(context)
        })
        .await
    }

    fn advance(&mut self, context: &mut Context<'_>) {
        while let Poll::Ready(Some(outcome)) = self.running.poll_next_unpin(context) {
            self.finished.push_back(outcome);
        }
    }
}

impl<T: Send + 'static> Drop for Calls<T> {
    fn drop(&mut self) {
        if !self.running.is_empty() && Handle::try_current().is_ok() {
            let mut remaining = mem::take(&mut self.running);
            spawn(async move { while remaining.next().await.is_some() {} });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{sync::oneshot, time::sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn calls_finish_while_the_request_waits_and_after_it_ends() {
        let mut calls = Calls::new();
        let [first, second] = [1, 2].map(|seconds| {
            let (done, is_done) = oneshot::channel();
            calls.push(async move {
                sleep(Duration::from_secs(seconds)).await;
                done.send(()).unwrap();
                seconds
            });
            is_done
        });
        calls.run_during(first).await.unwrap();
        assert_eq!(calls.next().await, Some(1));
        drop(calls);
        second.await.expect("the call was cancelled");
    }
}
