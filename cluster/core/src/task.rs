//! Spawning of tasks, with their types erased.
//!
//! Tokio's own functions compile the whole task machinery again for every future and closure:
//! tens of kilobytes of code per call site. Behind a box it is compiled once per output
//! type, at the cost of one allocation per task.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use std::sync::{Arc, atomic::AtomicBool};

use futures::FutureExt;
use tokio::task::JoinHandle;

/// The caller on whose behalf a task changes the cluster.
#[derive(Debug, Default)]
pub struct Requester {
    pub identity: String,
    pub address: String,
    /// Set once the request has withdrawn something from clients.
    pub has_withdrawn: AtomicBool,
}

tokio::task_local! {
    /// Set while an administrative request is handled, so that the history can name its caller.
    pub static REQUESTER: Arc<Requester>;
}

/// Like [`tokio::spawn`]. The new task works on behalf of the same caller as the current one.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let mut future = future.boxed();
    if let Ok(requester) = REQUESTER.try_with(Arc::clone) {
        future = REQUESTER.scope(requester, future).boxed();
    }
    tokio::spawn(future)
}

/// Like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    tokio::task::spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> T + Send>)
}

/// A task that is cancelled when this is dropped.
pub struct AbortOnDrop<T>(pub JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
