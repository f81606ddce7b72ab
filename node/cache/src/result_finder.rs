//! Finds the result of an action, and checks the blobs that it references.
//!
//! A result is complete only if all these blobs are readable. The check renews their leases.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use weir_core::{
    BlobHash, Digest, Error,
    blob::{BlobStore, Verified, put_blob},
    types::{digest, key::ActionKey},
};
use weir_listener::listen::caller::Caller;
use weir_metadata::{
    action_records::written,
    consensus::{Consensus, cluster_now},
    refs::{closure, manifest::ArtifactParts},
};
use weir_proto::cluster::{ActionRecord, Value};
use weir_replication::action_cache::{ActionCache, MAX_RECORD_BYTES};

use super::{
    checked_results::{Check, CheckedResults},
    completeness::decode_manifest,
    directories,
    readable::{ReadCheck, Readable},
    result_outputs::outputs,
    settings::ClusterSettings,
};

/// Bytes reserved in a record for the fields other than the result.
const RECORD_OVERHEAD_BYTES: usize = 16 << 10;

/// The one field of an `ActionResult` that says whether the action succeeded.
#[derive(Clone, PartialEq, Message)]
struct ExitCode {
    #[prost(int32, tag = "4")]
    exit_code: i32,
}

/// Reads and writes the records of action results. Cheap to clone.
#[derive(Clone)]
pub struct ResultFinder {
    pub cache: ActionCache,
    pub store: Arc<dyn BlobStore>,
    pub settings: ClusterSettings,
    pub consensus: Arc<dyn Consensus>,
}

/// Outcome of the search for the result of an action.
#[derive(Debug)]
pub enum Finding {
    /// The result and all its blobs are present. `result` is encoded as it was stored.
    Complete { record: ActionRecord, result: Bytes },
    /// No node has a result for the action.
    Absent,
    /// An operator has removed the result, though nodes still hold its record.
    Removed { record: ActionRecord },
    /// A blob that the result needs is missing.
    Incomplete { record: ActionRecord, blob: Digest },
}

impl Finding {
    /// Returns `true` for a complete result whose action has exited with 0.
    fn is_success(&self) -> bool {
        let Self::Complete { result, .. } = self else {
            return false;
        };
        ExitCode::decode(&result[..]).is_ok_and(|code| code.exit_code == 0)
    }

    /// Returns the encoded result, if it is complete.
    pub(super) fn into_result(self) -> Option<Bytes> {
        match self {
            Self::Complete { result, .. } => Some(result),
            _ => None,
        }
    }
}

/// Finds the result that the clients of an instance get, where `find` searches one instance.
///
/// An action's digest is a strong key, so the fallback's success comes first. Next is the instance's
/// own result, then anything else that the fallback has, and then the instance's reason for a miss.
/// No two findings exist at once, because each may hold a memory permit, and no call may wait for
/// memory while it holds some.
pub async fn find_with_fallback<I: Copy, P, E, F>(
    instance: I,
    fallback: Option<I>,
    find: impl Fn(I) -> F,
) -> Result<(Finding, P), E>
where
    F: Future<Output = Result<(Finding, P), E>>,
{
    let Some(fallback) = fallback else {
        return find(instance).await;
    };
    let is_absent = match find(fallback).await? {
        found if found.0.is_success() => return Ok(found),
        (finding, _) => matches!(finding, Finding::Absent),
    };
    match find(instance).await? {
        own if is_absent || matches!(own.0, Finding::Complete { .. }) => return Ok(own),
        own => drop(own),
    }
    find(fallback).await
}

impl ResultFinder {
    /// Returns the cluster time, which is used for the timestamps of records. Purges select records
    /// by timestamp, so writes stamped with a node's own clock could escape them.
    pub(super) fn now(&self) -> u64 {
        cluster_now(&*self.consensus)
    }

    /// Returns `true` if a record no longer counts: an operator has removed it or purged content
    /// that it inlines, or a client has deleted its value.
    pub fn is_removed(&self, record: &ActionRecord) -> bool {
        if record.value.as_ref().is_some_and(|value| value.removed) {
            return true;
        }
        let written = written(record);
        written.is_some_and(|written| self.settings.is_purged(written, record.known_purge))
            || self.settings.inlines_purged(record)
    }

    /// Encodes a record for storage. A record that inlines purged content is replaced with a
    /// tombstone; otherwise stores would discard it, and the previous record would be served again.
    pub(super) fn encode(&self, record: &ActionRecord) -> Bytes {
        if !self.settings.inlines_purged(record) {
            return record.encode_to_vec().into();
        }
        let removal = ActionRecord {
            result: Bytes::new(),
            value: Some(Value {
                removed: true,
                ..Value::default()
            }),
            ..record.clone()
        };
        removal.encode_to_vec().into()
    }

    /// Stores the record of a result with the manifest of its directories. A result that does not
    /// fit into the record becomes a blob.
    pub(super) async fn put(
        &self,
        action: BlobHash,
        mut record: ActionRecord,
        manifest: Option<Digest>,
    ) -> Result<(), Error> {
        record.manifest = manifest.map_or_else(Bytes::new, |digest| digest::pack(&[digest]).into());
        if record.result.len() + RECORD_OVERHEAD_BYTES > MAX_RECORD_BYTES
            && !self.settings.inlines_purged(&record)
        {
            let result = Verified::of_within(std::mem::take(&mut record.result), action.space);
            let blob = put_blob(&*self.store, result).await?;
            record.result_blob = digest::pack(&[blob]).into();
        }
        let key = ActionKey::of(&record.instance, action);
        let record = self.encode(&record);
        self.cache.put_optimistic(action.space, key, record).await
    }

    /// Stores the record of a value, and returns the digest under which it is stored.
    pub(super) async fn write(
        &self,
        key: BlobHash,
        record: &ActionRecord,
    ) -> Result<Option<Digest>, Error> {
        let action = ActionKey::of(&record.instance, key);
        self.cache
            .put_with_digest(key.space, action, self.encode(record))
            .await
    }

    /// Returns the newest record of an action, even if it is removed or incomplete.
    pub async fn newest(
        &self,
        instance: &str,
        action: BlobHash,
    ) -> Result<Option<ActionRecord>, Error> {
        let key = ActionKey::of(instance, action);
        let Some(record) = self.cache.get(action.space, key).await? else {
            return Ok(None);
        };
        let record = ActionRecord::decode(record)
            .map_err(|error| Error::Internal(format!("a record is malformed: {error}")))?;
        let is_requested = record.action == action.pack()[..] && record.instance == instance;
        Ok(is_requested.then_some(record))
    }

    /// Creates a record for an action with the caller's metadata, but without a result or value.
    pub(super) fn new_record(
        &self,
        caller: &Caller,
        action: BlobHash,
        tool: String,
    ) -> ActionRecord {
        ActionRecord {
            action: action.pack().to_vec().into(),
            instance: caller.instance().into(),
            written_at: self.now(),
            written_by: caller.connection().identity.with_aliases(),
            tool,
            known_purge: self.settings.newest_purge(),
            ..ActionRecord::default()
        }
    }

    /// Finds the result of an action, and checks that its blobs are present. Fails if too few nodes
    /// respond to decide.
    pub async fn find(&self, instance: &str, action: BlobHash) -> Result<Finding, Error> {
        let record = self.newest(instance, action).await?;
        let readable = ReadCheck::new(Arc::clone(&self.store));
        self.check(record, action, &readable, None).await
    }

    /// Checks whether the newest record of an action is a result whose blobs are all readable.
    pub(super) async fn check(
        &self,
        record: Option<ActionRecord>,
        action: BlobHash,
        readable: &ReadCheck,
        checked: Option<&CheckedResults>,
    ) -> Result<Finding, Error> {
        // Ignore key-value records. Only a malicious client would request an action with the hash
        // of a key.
        let Some(record) = record.filter(|record| record.value.is_none()) else {
            return Ok(Finding::Absent);
        };
        if self.is_removed(&record) {
            return Ok(Finding::Removed { record });
        }
        let result = match packed(&record.result_blob)? {
            None => record.result.clone(),
            Some(blob) => match directories::read_whole(&*self.store, blob).await? {
                Some(result) => result,
                None => return Ok(Finding::Incomplete { record, blob }),
            },
        };
        let manifest = packed(&record.manifest)?;
        let check = checked.and_then(|results| results.begin(&result, action.space, manifest));
        if check.as_ref().is_some_and(Check::is_redundant) {
            return Ok(Finding::Complete { record, result });
        }
        let outputs = outputs(&result, action.space)?.into_iter();
        let mut needed: Vec<_> = outputs.map(|output| output.digest).collect();
        if let Some(blob) = manifest {
            let Some(listed) = listed_in(&*self.store, blob).await? else {
                return Ok(Finding::Incomplete { record, blob });
            };
            needed.extend(listed);
        }
        let found = readable.check(&needed, self.settings.lease()).await?;
        if let (Some(check), Readable::Replicated) = (check, found) {
            check.succeed();
        }
        Ok(match found.absent() {
            None => Finding::Complete { record, result },
            Some(blob) => Finding::Incomplete { record, blob },
        })
    }
}

/// Returns all blobs that a manifest lists, or `None` if it is absent or corrupt.
pub(super) async fn listed_in(
    store: &dyn BlobStore,
    manifest: Digest,
) -> Result<Option<Vec<Digest>>, Error> {
    let decode = |bytes: Option<&[u8]>| closure::listed(manifest, bytes, ArtifactParts::all());
    decode_manifest(store, Some(manifest), decode).await
}

/// Returns the memory needed to check and send the result of a record. That covers the result, its
/// digests and its copy in the response, and the manifest as bytes, as digests and in calls to
/// owners.
pub(super) fn memory_bytes(record: &ActionRecord) -> u64 {
    let size = |digest| packed(digest).ok().flatten().map_or(0, |blob| blob.size);
    let result_bytes = record.result.len() as u64 + size(&record.result_blob);
    3 * result_bytes + 3 * size(&record.manifest)
}

pub(super) fn packed(digest: &Bytes) -> Result<Option<Digest>, Error> {
    let malformed = |error| Error::Internal(format!("a digest in a record: {error}"));
    Ok(digest::unpack(digest).map_err(malformed)?.pop())
}

#[cfg(test)]
mod tests {
    use weir_core::{NodeId, blob::put_bytes, testing::MemoryStore};
    use weir_metadata::{
        Settings,
        testing::{MemoryConsensus, member},
    };
    use weir_replication::testing::action_cache;

    use super::*;

    #[tokio::test]
    async fn a_result_with_a_corrupt_manifest_is_a_miss_like_a_ref() {
        let store = MemoryStore::new();
        let members = vec![(NodeId(1), member(1))];
        let consensus = Arc::new(MemoryConsensus::founded(Settings::default(), members).unwrap());
        let finder = ResultFinder {
            cache: action_cache(&store, &*consensus),
            store: Arc::new(store.clone()),
            settings: ClusterSettings::new(&*consensus),
            consensus,
        };
        let action = BlobHash::from(Digest::of(b"action"));
        let manifest = put_bytes(&store, "\x02short".into()).await.unwrap();
        let record = ActionRecord {
            action: action.pack().to_vec().into(),
            ..ActionRecord::default()
        };
        finder.put(action, record, Some(manifest)).await.unwrap();
        let found = finder.find("", action).await.unwrap();
        assert!(
            matches!(found, Finding::Incomplete { blob, .. } if blob == manifest),
            "{found:?}"
        );
    }
}
