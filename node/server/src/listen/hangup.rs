//! A signal that closes a connection from outside its task, and so frees the bytes in its send queue.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::Poll,
};

use futures::task::AtomicWaker;

/// Closes a connection. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Hangup(Arc<Signal>);

#[derive(Default)]
struct Signal {
    is_closed: AtomicBool,
    task: AtomicWaker,
}

impl Hangup {
    /// Returns `false` if the connection was closed before.
    pub(super) fn close(&self) -> bool {
        let was_closed = self.0.is_closed.swap(true, SeqCst);
        self.0.task.wake();
        !was_closed
    }

    /// Waits for [`Self::close`]. Only the connection's task may call it.
    pub(super) async fn closed(&self) {
        poll_fn(|context| {
            self.0.task.register(context.waker());
            match self.0.is_closed.load(SeqCst) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }
}
