//! Replication of the action cache: small records that are replaced by newer versions.
//!
//! A record is an immutable blob in a separate keyspace. Each version is a different blob, whose
//! hash starts with the action's key and the version number
//! ([`Keyspace::results`](weir_core::Keyspace::results)). Records are therefore stored, repaired,
//! moved and evicted like any other blob, and the newest version on any owner wins.
//!
//! ```text
//!   get:  query a read quorum ─► newest record ──────► copy it to a majority ──► respond
//!   put:  query all owners ────► newest version + 1 ─► write it to a majority ─► respond
//! ```
//!
//! [`ActionCache::put_optimistic`] combines the two rounds of a `put`. Its query carries the
//! record, with a version one higher than this node's newest, and each owner that does not have
//! such a version stores it. A second round is only needed after a conflict, or for owners that
//! could not store it.
//!
//! A read only queries the remaining owners if the first ones fail or are slow. Otherwise it renews
//! the record's lease on them later, batched with other reads.
//!
//! These guarantees hold without relying on clocks:
//!
//! - After an update is acknowledged, no read returns the previous record, because read and write
//!   quorums overlap in each live epoch (`quorum`).
//! - A read survives the loss of any minority of the owners, and none of them has to be writable.
//! - Once a read has returned a record, no later read returns an older one, provided that a majority
//!   could store it. Otherwise the record of an unacknowledged update may appear and then disappear
//!   again.
//! - Of two concurrent updates, the same one wins on every node.
//!
//! There is no guarantee that a version survives the eviction of its copies. Older versions were
//! last used before it, so they are evicted first.

mod find;
mod lookup;
mod quorum;
#[cfg(test)]
mod tests;

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};
use weir_core::Digest;

pub use self::find::ClusterPage;
use weir_core::{
    Epoch, Error, Keyspace, NodeId,
    blob::{BlobStore, Inventory, SMALL_BLOB_BYTES, Verified},
    types::key::{ActionKey, RECORD_HEAD_BYTES},
};
use weir_metadata::{
    action_records::{ResultEvents, version_of},
    placement::view::{self, View},
};

use self::{
    lookup::{NewestRecord, QueryScope},
    quorum::JointQuorum,
};
use crate::{
    gateway::{Calls, EpochRetry, Spares, VIEW_TIMEOUT, indeterminate_error, quorum_error},
    peer::{EpochFenced, Peers},
};

/// Maximum size of a record's payload, excluding the action key and version that precede it.
pub const MAX_RECORD_BYTES: usize = SMALL_BLOB_BYTES as usize - RECORD_HEAD_BYTES;

/// Timeout of a read that depends on owners that did not respond to their last call. They are still
/// tried, because they may have recovered.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a read waits for the record to be copied to a write quorum. Copying then continues in
/// the background.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_millis(500);

/// The action cache of a cluster. Cheap to clone.
#[derive(Clone)]
pub struct ActionCache {
    parts: Arc<Parts>,
}

/// An operation on the record of one action.
#[derive(Clone, Copy)]
enum Request<'a> {
    Read,
    Write(&'a [u8]),
    /// An optimistic write, whose first round already carries the record.
    Propose(&'a [u8]),
}

impl<'a> Request<'a> {
    fn record(self) -> Option<&'a [u8]> {
        match self {
            Self::Read => None,
            Self::Write(record) | Self::Propose(record) => Some(record),
        }
    }
}

struct Parts {
    me: NodeId,
    local: Arc<dyn Inventory>,
    peers: Arc<dyn Peers>,
    view: watch::Receiver<Arc<View>>,
    events: ResultEvents,
    /// Peers that did not respond to their last call. A blocking mutex, held only for set
    /// operations.
    unreachable: Mutex<HashSet<NodeId>>,
    spares: Arc<Spares>,
}

impl Parts {
    /// Returns `true` if the quorum cannot be met without peers that did not respond to their last
    /// call.
    fn needs_unreachable(&self, quorum: &JointQuorum) -> bool {
        let unreachable = self.unreachable.lock();
        if unreachable.is_empty() {
            return false;
        }
        let mut nodes = quorum.nodes();
        nodes.retain(|node| !unreachable.contains(node));
        !quorum.is_met_by(&nodes)
    }
}

impl ActionCache {
    #[must_use]
    pub fn new(
        me: NodeId,
        local: Arc<dyn Inventory>,
        peers: Arc<dyn Peers>,
        view: watch::Receiver<Arc<View>>,
        events: ResultEvents,
    ) -> Self {
        let parts = Parts {
            me,
            local,
            peers,
            view,
            events,
            unreachable: Mutex::default(),
            spares: Arc::default(),
        };
        Self {
            parts: Arc::new(parts),
        }
    }

    /// Returns the newest record of an action, from the results keyspace that belongs to `space`.
    ///
    /// Fails if too few owners respond to identify the newest record. Callers should treat that as
    /// a miss.
    pub async fn get(&self, space: Keyspace, action: ActionKey) -> Result<Option<Bytes>, Error> {
        let newest = self.exchange(space.results(), action, Request::Read);
        let newest = newest.await?;
        Ok(newest.map(|record| record.into_bytes().slice(RECORD_HEAD_BYTES..)))
    }

    /// Stores a record of at most [`MAX_RECORD_BYTES`], which replaces all earlier records of the
    /// action.
    pub async fn put(
        &self,
        space: Keyspace,
        action: ActionKey,
        record: Bytes,
    ) -> Result<(), Error> {
        self.put_with_digest(space, action, record).await.map(drop)
    }

    /// Like [`Self::put`], but returns the digest under which the record is stored.
    pub async fn put_with_digest(
        &self,
        space: Keyspace,
        action: ActionKey,
        record: Bytes,
    ) -> Result<Option<Digest>, Error> {
        let stored = self.exchange(space.results(), action, Request::Write(&record));
        Ok(stored.await?.map(|verified| verified.digest()))
    }

    /// Like [`Self::put`], but takes a single round unless it conflicts with another record.
    ///
    /// While it runs, readers may see its record, then that of a concurrent update, and then its
    /// own again. That is acceptable for action results, which are interchangeable.
    pub async fn put_optimistic(
        &self,
        space: Keyspace,
        action: ActionKey,
        record: Bytes,
    ) -> Result<(), Error> {
        let stored = self.exchange(space.results(), action, Request::Propose(&record));
        stored.await.map(drop)
    }

    /// Reads the newest record or writes a new one, and replicates it to a write quorum. Retries if
    /// the epoch changes.
    async fn exchange(
        &self,
        space: Keyspace,
        action: ActionKey,
        request: Request<'_>,
    ) -> Result<Option<Verified>, Error> {
        if let Some(record) = request
            .record()
            .filter(|record| record.len() > MAX_RECORD_BYTES)
        {
            return Err(Error::Invalid(format!(
                "a record of {} bytes: expected at most {MAX_RECORD_BYTES}",
                record.len()
            )));
        }
        let mut views = self.parts.view.clone();
        // A node that has just started has no placement yet.
        if !view::at_least(&mut views, Epoch(1), VIEW_TIMEOUT).await {
            return Err(quorum_error("query the action cache", 1, 0, Vec::new()));
        }
        let mut view = views.borrow().clone();
        let mut retry = EpochRetry::default();
        loop {
            match self.exchange_under(&view, space, action, request).await {
                Err(stale @ Error::StaleEpoch { ours, .. }) => {
                    view = retry.next_view(&views, ours).await.ok_or(stale)?;
                }
                outcome => return outcome,
            }
        }
    }

    /// Makes one attempt at [`Self::exchange`], using a single view.
    async fn exchange_under(
        &self,
        view: &View,
        space: Keyspace,
        action: ActionKey,
        request: Request<'_>,
    ) -> Result<Option<Verified>, Error> {
        let quorum = JointQuorum::of(view, action.slot());
        let Some(bytes) = request.record() else {
            return self.read(view, &quorum, space, action).await;
        };
        // Do not propose while partitioned, or this node would store the records of failed updates.
        let proposes = matches!(request, Request::Propose(_))
            && !view.is_alone()
            && !self.parts.needs_unreachable(&quorum);
        let update = self.update(view, &quorum, space, action, bytes, proposes);
        update.await.map(Some)
    }

    /// Finds the newest record, and makes a best-effort attempt to copy it to a write quorum.
    async fn read(
        &self,
        view: &View,
        quorum: &JointQuorum,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error> {
        let query = self.query_owners(view, quorum, space, action, QueryScope::Quorum);
        let NewestRecord {
            newest, holders, ..
        } = if self.parts.needs_unreachable(quorum) {
            let silence = |_| Err(quorum_error("read action result", 1, 0, Vec::new()));
            let found = timeout(UNREACHABLE_TIMEOUT, query).await;
            found.unwrap_or_else(silence)?
        } else {
            query.await?
        };
        if let Some(record) = newest.as_ref().filter(|_| !quorum.is_written_by(&holders)) {
            let copying = self.write(view, quorum, record, holders, false);
            match timeout(WRITE_BACK_TIMEOUT, copying).await {
                Ok(Ok(())) => {}
                Ok(Err(stale @ Error::StaleEpoch { .. })) => return Err(stale),
                outcome => tracing::debug!(?outcome, "a record did not reach its write quorum"),
            }
        }
        Ok(newest)
    }

    /// Stores `bytes` on a write quorum, as a record that is newer than all existing ones.
    async fn update(
        &self,
        view: &View,
        quorum: &JointQuorum,
        space: Keyspace,
        action: ActionKey,
        bytes: &[u8],
        proposes: bool,
    ) -> Result<Verified, Error> {
        let after = |newest: Option<Verified>| {
            let version = newest.map_or(0, |newest| version_of(&newest.digest()));
            // The owners may have evicted a higher version that an absent node still has.
            let floor = self.parts.local.cluster_uptime() / 60;
            record(space, action, version.saturating_add(1).max(floor), bytes)
        };
        let proposal = if proposes {
            Some(after(
                self.parts
                    .local
                    .newest_result(space, action)
                    .await
                    .unwrap_or(None),
            ))
        } else {
            None
        };
        let scope = QueryScope::All(proposal.as_ref());
        let found = self
            .query_owners(view, quorum, space, action, scope)
            .await?;
        let is_proposal =
            |record: &Verified| proposal.as_ref().map(Verified::digest) == Some(record.digest());
        let (record, holders) = match found.newest {
            Some(newest) if is_proposal(&newest) => (newest, found.holders),
            newest => (after(newest), Vec::new()),
        };
        let is_settled = found.responses == holders.len() && quorum.is_written_by(&holders);
        if is_settled {
            return Ok(record);
        }
        match self.write(view, quorum, &record, holders, true).await {
            Ok(()) => Ok(record),
            // The outcome is indeterminate, not a rejection: a later read may find the proposed
            // record (guarantee P12).
            Err(full @ Error::Exhausted(_)) if found.is_accepted => {
                let causes = vec![(self.parts.me, full)];
                Err(indeterminate_error(
                    "write action result",
                    quorum.write(),
                    0,
                    causes,
                ))
            }
            Err(error) => Err(error),
        }
    }

    /// Writes a record to the owners that are not in `holders`, and returns once a write quorum has
    /// it.
    async fn write(
        &self,
        view: &View,
        quorum: &JointQuorum,
        record: &Verified,
        mut holders: Vec<NodeId>,
        is_update: bool,
    ) -> Result<(), Error> {
        let epoch = view.epoch();
        let owners = quorum.nodes().into_iter();
        let mut writing = Calls::new();
        for node in owners.filter(|node| !holders.contains(node)) {
            let parts = Arc::clone(&self.parts);
            let record = record.clone();
            writing.push(async move {
                let stored = if node == parts.me {
                    let own = EpochFenced::new(node, &parts.local, &parts.view, epoch);
                    own.put_batch(vec![record]).await
                } else {
                    parts.peers.store(node, epoch).put_batch(vec![record]).await
                };
                let none = || Err(Error::Internal("a record got no response".into()));
                (node, stored.into_iter().next().unwrap_or_else(none))
            });
        }
        let mut causes = Vec::new();
        while !quorum.is_written_by(&holders)
            && let Some((node, response)) = writing.next().await
        {
            match response {
                Ok(()) => holders.push(node),
                Err(stale @ Error::StaleEpoch { .. }) => return Err(stale),
                Err(error) => causes.push((node, error)),
            }
        }
        if quorum.is_written_by(&holders) {
            return Ok(());
        }
        let needed = quorum.write();
        let got = holders.len();
        // If even one owner stored the update, a later read may find it (guarantee P12).
        let error = if is_update && got > 0 {
            indeterminate_error
        } else {
            quorum_error
        };
        Err(error("write action result", needed, got, causes))
    }
}

/// Builds a record blob, whose hash starts with the action's key and the version.
fn record(space: Keyspace, action: ActionKey, version: u32, bytes: &[u8]) -> Verified {
    let mut whole = BytesMut::with_capacity(RECORD_HEAD_BYTES + bytes.len());
    whole.put_slice(&action.0);
    whole.put_u32(version);
    whole.put_slice(bytes);
    Verified::of_within(whole.freeze(), space)
}
