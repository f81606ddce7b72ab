//! Compares copies with the entries of their upstreams, when a client requests them.
//!
//! Normally the client gets the copy immediately, and the comparison runs in the background. That
//! serves an outdated copy one more time, however long ago the upstream changed. So if the copy is
//! a failed build, or the upstream has `--drop-absent` or has withdrawn something since the last
//! comparison, the client waits for the comparison, for at most the lookup timeout.

use std::{future::ready, hash::Hash, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{FutureExt, future::BoxFuture};
use tokio::time::{Instant, timeout_at};
use weir_listener::config::ApiConfig;

use super::{Remote, lookups::Recent};
use crate::{
    copy_error::CopyError,
    jobs::{Job, Jobs},
    sources::{Miss, Reply},
    withdrawals::CopyDescription,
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

    async fn describe(&self) -> Result<CopyDescription, CopyError>;

    /// Removes the copy, unless it is pinned or has changed.
    async fn remove(&self, reason: Removal) -> Result<(), CopyError>;
}

/// Why a copy is removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Removal {
    /// The upstream no longer has the entry. This spares an archived copy, and needs `--drop-absent`.
    Absent,
    Withdrawn,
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

    /// Compares a copy of this age with the upstream's entry, or starts to do so in the background.
    /// Returns `true` if the caller has to repeat its lookup.
    pub(super) async fn run(&self, key: K, copy: impl Copied, age_seconds: u64) -> bool {
        let upstream = &copy.remote().upstream;
        let predates = |quiet: Duration| {
            quiet.as_secs() <= age_seconds && !self.compared.contains(&key, quiet)
        };
        if copy.is_failure()
            || upstream.config().drop_absent
            || upstream.quiet_time().await.is_some_and(predates)
        {
            self.refresh_now(key, copy).await;
            return true;
        }
        self.compared.insert(&key);
        let delay = copy.remote().transfers.activity.quiet();
        self.submit(key, copy, delay);
        false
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
        let subject = copy.subject();
        let bytes = copy.memory_bytes();
        let copy = Arc::new(copy);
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

/// Returns the upstream's entry if it differs from the copy. Removes the copy if the upstream has
/// withdrawn it, or with `--drop-absent` if the upstream confirms that the entry is absent.
async fn find_replacement<C: Copied>(copy: &C) -> Result<Option<C::Entry>, CopyError> {
    let compared = copy.compare().await?;
    let upstream = &copy.remote().upstream;
    if !matches!(compared, Ok(None))
        && upstream.quiet_time().await.is_some()
        && upstream.has_withdrawn(&copy.describe().await?).await?
    {
        return copy.remove(Removal::Withdrawn).await.map(|()| None);
    }
    match compared {
        Ok(replacement) => Ok(replacement),
        Err(Miss::Absent) if upstream.config().drop_absent => {
            copy.remove(Removal::Absent).await.map(|()| None)
        }
        Err(_) => Ok(None),
    }
}
