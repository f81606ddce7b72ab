//! Compares copies with the entries of their upstreams, when a client requests them.
//!
//! Normally the client gets the copy immediately, and the comparison runs in the background. That
//! serves an outdated copy one more time, however long ago the upstream changed. So if the copy is
//! a failed build, or the upstream has `--drop-absent`, the client waits for the comparison, for at
//! most the lookup timeout.

use std::{future::ready, hash::Hash, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{FutureExt, future::BoxFuture};
use tokio::time::{Instant, timeout_at};
use weir_server::config::ApiConfig;

use super::{Remote, lookups::Recent};
use crate::{
    copy_error::CopyError,
    jobs::{Job, Jobs},
    sources::{Miss, Reply},
};

/// Maximum refresh interval for the copy of a failed build, which makes every dependent build fail
/// too.
const FAILURE_INTERVAL: Duration = Duration::from_secs(10);

/// A stored copy of an upstream's ref or action result.
#[async_trait]
pub(super) trait Copied: Send + Sync + 'static {
    /// The upstream's version of the entry, which can replace the copy.
    type Entry: Send;

    fn remote(&self) -> &Remote;

    /// Returns a description of the copy, for logs.
    fn subject(&self) -> String;

    /// Returns the memory that this value and its key take.
    fn memory_bytes(&self) -> usize;

    fn is_failure(&self) -> bool;

    /// Looks the entry up at the upstream. Returns a hit with `None` if the entry equals the copy
    /// or is blocked.
    async fn compare(&self) -> Result<Reply<Option<Self::Entry>>, CopyError>;

    async fn replace(&self, entry: Self::Entry) -> Result<(), CopyError>;

    /// Removes the copy, unless it is protected or has changed, or the upstream's options have
    /// changed.
    async fn remove(&self) -> Result<(), CopyError>;
}

/// Schedules the comparisons of one kind of entry.
pub(super) struct Refresher<K> {
    jobs: Jobs<K, ()>,
    compared: Recent,
}

impl<K: Hash + Eq + Clone + Send + Sync + 'static> Refresher<K> {
    pub(super) fn new(config: &ApiConfig) -> Self {
        Self {
            jobs: Jobs::new(config),
            compared: Recent::new(),
        }
    }

    /// `true` if a copy of this age has not been compared within its refresh interval.
    pub(super) fn is_due(
        &self,
        key: &K,
        remote: &Remote,
        age_seconds: u64,
        is_failure: bool,
    ) -> bool {
        let mut interval = Duration::from_secs(remote.upstream.config().refresh_seconds.into());
        if is_failure {
            interval = interval.min(FAILURE_INTERVAL);
        }
        age_seconds >= interval.as_secs() && !self.compared.contains(key, interval)
    }

    /// Starts a comparison with the upstream. If this returns a future, the caller must await it
    /// and then repeat its lookup.
    pub(super) fn start(&self, key: K, copy: impl Copied) -> Option<BoxFuture<'_, ()>> {
        if copy.is_failure() || copy.remote().upstream.config().drop_absent {
            return Some(self.refresh_now(key, copy).boxed());
        }
        self.compared.insert(&key);
        let delay = copy.remote().transfers.activity.quiet();
        self.submit(key, copy, delay);
        None
    }

    /// Compares a copy immediately. This bypasses the queue, where a few long transfers would delay
    /// every client.
    async fn refresh_now(&self, key: K, copy: impl Copied) {
        let timeout = Duration::from_millis(copy.remote().upstream.config().timeout_ms.into());
        let deadline = Instant::now() + timeout;
        let compared = timeout_at(deadline, find_replacement(&copy)).await;
        if !matches!(compared, Ok(Ok(None))) {
            // A transfer or a retry has to outlive this request.
            self.submit(key.clone(), copy, ready(()).boxed());
        }
        if matches!(compared, Ok(Ok(Some(_)))) {
            let _ = timeout_at(deadline, self.jobs.attempted(&key)).await;
        }
        // Record the comparison last, so that concurrent requests do not get the outdated copy.
        self.compared.insert(&key);
    }

    fn submit(&self, key: K, copy: impl Copied, delay: BoxFuture<'static, ()>) {
        let (subject, bytes, copy) = (copy.subject(), copy.memory_bytes(), Arc::new(copy));
        let attempt = Box::new(move || {
            let copy = Arc::clone(&copy);
            let refresh = async move {
                match find_replacement(&*copy).await? {
                    Some(entry) => copy.replace(entry).await,
                    None => Ok(()),
                }
            };
            refresh.boxed()
        });
        self.jobs.submit(
            key,
            Job {
                subject,
                value: (),
                bytes,
                delay,
                attempt,
            },
        );
    }
}

/// Returns the upstream's entry if it differs from the copy. With `--drop-absent`, removes the copy
/// if the upstream confirms that the entry is absent.
async fn find_replacement<C: Copied>(copy: &C) -> Result<Option<C::Entry>, CopyError> {
    match copy.compare().await? {
        Ok(replacement) => Ok(replacement),
        Err(Miss::Absent) if copy.remote().upstream.config().drop_absent => {
            copy.remove().await.map(|()| None)
        }
        Err(_) => Ok(None),
    }
}
