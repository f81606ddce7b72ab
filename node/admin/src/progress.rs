//! Long operations that stream their progress to the caller.
//!
//! Each operation runs in a task of its own. If it fails, its error is the last item of the stream.

use std::time::Duration;

use futures::{StreamExt, stream::BoxStream};
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use weir_core::task::spawn;

/// Interval between the periodic messages of `with_progress`.
const HEARTBEAT: Duration = Duration::from_secs(2);

/// The response stream of a call.
pub(crate) type Updates<T> = BoxStream<'static, Result<T, Status>>;

/// Sends the messages of an operation to its caller.
pub(crate) struct UpdateSender<T>(mpsc::Sender<Result<T, Status>>);

impl<T> UpdateSender<T> {
    /// Sends a message, and waits if the queue is full. Does nothing if the caller has disconnected.
    pub(crate) async fn send(&self, message: T) {
        let _ = self.0.send(Ok(message)).await;
    }

    /// Builds and sends a message only if the queue has space for it.
    pub(crate) fn send_unless_full(&self, message: impl FnOnce() -> T) {
        if let Ok(permit) = self.0.try_reserve() {
            permit.send(Ok(message()));
        }
    }

    pub(crate) fn is_disconnected(&self) -> bool {
        self.0.is_closed()
    }
}

/// Starts an operation that runs to its end even if the caller disconnects. At most `capacity`
/// messages are queued for the caller.
pub(crate) fn run_to_completion<T, F>(
    capacity: usize,
    operation: impl FnOnce(UpdateSender<T>) -> F,
) -> Updates<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(capacity);
    let operation = Box::pin(operation(UpdateSender(sender.clone())));
    spawn(async move {
        if let Err(status) = operation.await {
            // The caller may have disconnected.
            let _ = sender.send(Err(status)).await;
        }
    });
    ReceiverStream::new(receiver).boxed()
}

/// Starts an operation that is cancelled when the caller disconnects. At most `capacity` messages
/// are queued for the caller.
pub(crate) fn run_while_connected<T, F>(
    capacity: usize,
    operation: impl FnOnce(UpdateSender<T>) -> F,
) -> Updates<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    run_to_completion(capacity, |sender| {
        let channel = sender.0.clone();
        let operation = Box::pin(operation(sender));
        async move {
            tokio::select! {
                result = operation => result,
                () = channel.closed() => Ok(()),
            }
        }
    })
}

/// Starts an operation like `run_while_connected`, sends the value of `progress` periodically, and
/// sends the operation's result as the last message.
pub(crate) fn with_progress<T, F>(
    progress: impl Fn() -> T + Send + 'static,
    operation: impl FnOnce(UpdateSender<T>) -> F,
) -> Updates<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Status>> + Send + 'static,
{
    run_while_connected(1, |sender| {
        let mut operation = Box::pin(operation(UpdateSender(sender.0.clone())));
        async move {
            let last = loop {
                tokio::select! {
                    result = &mut operation => break result?,
                    () = sleep(HEARTBEAT) => sender.send_unless_full(&progress),
                }
            };
            sender.send(last).await;
            Ok(())
        }
    })
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;
    use tokio::sync::oneshot;

    use super::*;

    /// Sends more messages than the queue holds, and then reports that it has finished.
    async fn count(sender: UpdateSender<u32>, finished: oneshot::Sender<()>) -> Result<(), Status> {
        for number in 0..3 {
            sleep(HEARTBEAT).await;
            sender.send(number).await;
        }
        finished.send(()).unwrap();
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_operation_that_runs_to_completion_outlives_its_caller() {
        let (finished, has_finished) = oneshot::channel();
        drop(run_to_completion(1, |sender| count(sender, finished)));
        assert!(has_finished.await.is_ok());

        let (finished, has_finished) = oneshot::channel();
        drop(run_while_connected(1, |sender| count(sender, finished)));
        assert!(has_finished.await.is_err());
    }

    #[tokio::test]
    async fn an_error_is_the_last_item() {
        let updates = run_while_connected(1, |sender| async move {
            sender.send(7).await;
            Err(Status::aborted("failed"))
        });
        let items: Vec<_> = updates.map_err(|status| status.code()).collect().await;
        assert_eq!(items, [Ok(7), Err(tonic::Code::Aborted)]);
    }

    #[tokio::test(start_paused = true)]
    async fn progress_is_sent_periodically_until_the_result() {
        let operation = |_| async {
            sleep(HEARTBEAT * 5 / 2).await;
            Ok("done")
        };
        let updates = with_progress(|| "working", operation);
        let messages: Vec<_> = updates.try_collect().await.unwrap();
        assert_eq!(messages, ["working", "working", "done"]);
    }
}
