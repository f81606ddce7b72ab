//! Tells a cluster that mirrors this one which of its copies an operator has withdrawn here.
//!
//! A miss cannot say that, because a mirror keeps what its upstream has merely evicted. The mirror
//! describes its copy instead of receiving the list of purges, whose hashes can give a secret away.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::{BlobHash, Digest};
use weir_listener::listen::caller::Caller;
use weir_metadata::{RefKey, blocks};

use crate::{Error, result_finder::ResultFinder};

/// A mirror's copy of a ref or an action result.
#[derive(Clone, Debug, Default)]
pub struct CopyDescription {
    /// The key and the target of a ref. The key's instance is ignored.
    pub of_ref: Option<(RefKey, Digest)>,
    pub action: Option<BlobHash>,
    /// Hashes of blobs that the copy needs.
    pub blobs: Vec<[u8; 32]>,
}

/// The numbers that change with each revert, purge and removal of results.
type Counters = [u64; 3];

/// The service that answers mirrors. Cheap to clone.
#[derive(Clone)]
pub struct Withdrawals {
    finder: ResultFinder,
    /// The latest counters, and when they were first noticed.
    noticed: Arc<Mutex<Option<(Counters, Instant)>>>,
}

impl Withdrawals {
    pub(crate) fn new(finder: ResultFinder) -> Self {
        let noticed = Arc::default();
        Self { finder, noticed }
    }

    /// Returns a time in which nothing was withdrawn, or `None` if nothing ever was.
    pub fn quiet_time(&self) -> Option<Duration> {
        let state = self.finder.consensus.state().borrow().clone();
        let counters = [
            state.blocks,
            state.blob_purges.latest(),
            state.purges.newest(),
        ];
        let mut noticed = self.noticed.lock();
        noticed.take_if(|(known, _)| *known != counters);
        let (_, at) = noticed.get_or_insert_with(|| (counters, Instant::now()));
        (counters != Counters::default()).then(|| at.elapsed())
    }

    /// Returns `true` if a copy from the caller's instance, or from its fallback, is withdrawn.
    pub async fn covers(&self, caller: &Caller, copy: &CopyDescription) -> Result<bool, Error> {
        caller.check_pull()?;
        let Self { finder, .. } = self;
        let mut blobs = copy.blobs.iter();
        if finder
            .settings
            .with_blob_purges(|purges| blobs.any(|blob| purges.contains(blob)))
        {
            return Ok(true);
        }
        for caller in [caller].into_iter().chain(&caller.fallback()) {
            let instance = caller.instance().to_owned();
            let space = caller.keyspace();
            if let Some(action) = copy.action
                && let Some(record) = finder.newest(&instance, action.within(space)).await?
                // A tombstone may only say that another upstream no longer has the result.
                && record.value.is_none()
                && finder.is_removed(&record)
            {
                return Ok(true);
            }
            if let Some((key, target)) = &copy.of_ref {
                let key = RefKey {
                    instance,
                    ..key.clone()
                };
                if blocks::is_blocked(&*finder.consensus, &key, target.within(space))? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
