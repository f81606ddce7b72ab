//! Key-value cache: stores bytes under keys that are not hashes of the content, as ccache, sccache
//! and Gradle use them.
//!
//! A value is a record of the action cache, whose action is the key. So it is written to W owners,
//! the last writer wins on all nodes, and operators remove values as they do results. A small value
//! is stored inside the record. Larger ones are cut into pieces, which are ordinary blobs, and the
//! record lists them. So an upload needs neither its hash nor its length beforehand, and a gateway
//! holds only one piece of it in memory.
//!
//! ```text
//!   put:  bytes ──► pieces ──► BlobStore          get:  ActionCache ──► record ──► pieces
//!                     └─ record ──► ActionCache
//! ```
//!
//! It is tempting to store a large value as one blob whose hash begins with the key, so that the
//! key determines its placement. But then the hash would prove little about its bytes, and each
//! store would need a second way to verify blobs.
//!
//! A value whose pieces are not all readable is a miss. Pieces start with a short lease, which
//! reads extend. That is the only way to free the pieces of a replaced value, since other values
//! may share them.

mod upload;

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tracing::instrument;
use weir_auth::access::{Permission, Permit};
use weir_core::{
    BlobHash, Digest,
    blob::{BlobStore, BlobStream, ByteRange},
    types::digest::{self, PACKED_BYTES},
};
use weir_listener::{
    listen::{
        admission::download::{Admitted, Download},
        caller::Caller,
    },
    telemetry::metrics::{Cache, Lookup},
};
use weir_proto::cluster::{
    ActionRecord, StoredHeader, Value,
    build_entry::{Cache as Noted, Outcome},
};
use weir_replication::action_cache::MAX_RECORD_BYTES;

use self::upload::ValueUpload;
use super::{
    Error,
    record_reads::{RECORD_BYTES, RecordReads},
    result_finder::ResultFinder,
};
use crate::{demotion::Demotions, parts::PartLists};

/// Size of each piece of a value, except the last. A gateway holds one piece in memory for each
/// upload.
pub const PIECE_BYTES: usize = 4 << 20;

/// Bytes reserved in a record for the fields other than the list of pieces.
const RECORD_OVERHEAD_BYTES: usize = 16 << 10;

/// Maximum size of a value, about 87 GiB. The list of its pieces has to fit into a record.
const MAX_VALUE_BYTES: u64 =
    ((MAX_RECORD_BYTES - RECORD_OVERHEAD_BYTES) / PACKED_BYTES * PIECE_BYTES) as u64;

/// The key-value service: reads and stores values, subject to the caller's permissions. The
/// caller's instance selects the space.
#[derive(Clone)]
pub struct Values {
    finder: ResultFinder,
    reads: RecordReads,
    demotions: Demotions,
    parts: PartLists,
    max_bytes: u64,
}

/// Key of a value in its space.
#[derive(Clone, Copy, Debug)]
pub struct ValueKey {
    hash: BlobHash,
    /// The key that is read if nothing was ever written under `hash`.
    fallback: Option<BlobHash>,
}

/// The metadata of a value that was found. The bytes of its pieces have not been read.
#[derive(Clone, Debug)]
pub struct FoundValue {
    pub size: u64,
    pub written_at: SystemTime,
    pub headers: Vec<StoredHeader>,
    content: Bytes,
    pieces: Vec<Digest>,
}

/// A value and the download of its bytes, or `None` on a miss.
type Opened = Option<(FoundValue, Download)>;

impl ValueKey {
    /// Creates the key with this name, which may contain any bytes.
    pub fn new(name: &[u8]) -> Self {
        // No client can have an action with this hash, so an action result is never mistaken for a
        // value.
        Self::hashing(&[b"weir value\0", name])
    }

    /// Creates the key with this name for one team of a space.
    pub fn of_team(team: &[u8], name: &[u8]) -> Self {
        let length = (team.len() as u64).to_be_bytes();
        Self::hashing(&[b"weir team value\0", &length, team, name])
    }

    /// Returns this key with `other` as a fallback, which lookups read until this key has been
    /// written or deleted.
    pub fn or(self, other: Self) -> Self {
        let fallback = Some(other.hash);
        Self { fallback, ..self }
    }

    fn hashing(parts: &[&[u8]]) -> Self {
        Self {
            hash: Digest::of(&parts.concat()).into(),
            fallback: None,
        }
    }
}

impl FoundValue {
    /// Returns a hash that changes whenever the value's bytes do. Returns `None` for a value stored
    /// inside its record, where computing it would take a pass over all bytes.
    pub fn fingerprint(&self) -> Option<BlobHash> {
        (!self.pieces.is_empty()).then(|| Digest::of(&digest::pack(&self.pieces)).into())
    }
}

impl Values {
    pub(super) fn new(
        finder: ResultFinder,
        reads: RecordReads,
        demotions: Demotions,
        parts: PartLists,
        max_blob_bytes: u64,
    ) -> Self {
        Self {
            finder,
            reads,
            demotions,
            parts,
            max_bytes: max_blob_bytes.min(MAX_VALUE_BYTES),
        }
    }

    /// Finds a value whose pieces are all present, and renews their leases.
    #[instrument(level = "debug", skip_all, fields(%caller))]
    pub async fn find(&self, caller: &Caller, key: ValueKey) -> Result<Option<FoundValue>, Error> {
        let lookup = async {
            let Some(found) = self.newest(caller, key).await? else {
                return Ok(None);
            };
            let is_complete = self.is_complete(&found.pieces).await?;
            Ok(is_complete.then_some(found))
        };
        self.reads.leaderless.limit_lookup(lookup).await
    }

    /// Opens a value, and streams the range of it that `select` chooses.
    #[instrument(level = "debug", skip_all, fields(%caller))]
    pub async fn get(
        &self,
        caller: &Caller,
        key: ValueKey,
        select: impl FnOnce(&FoundValue) -> ByteRange + Send,
    ) -> Result<Opened, Error> {
        let note = |outcome| caller.note(Noted::Values, outcome, String::new);
        caller.check_pull().inspect_err(|_| note(Outcome::Denied))?;
        let opening = self.open(caller, key, select);
        let opened = self.reads.leaderless.limit_lookup(opening).await;
        let outcome = opened.as_ref().map_or(Lookup::Unreachable, |pair| pair.0);
        self.reads.lookups.count(Cache::Values, outcome);
        note(outcome.into());
        opened.map(|(_, found)| found)
    }

    /// Returns the first bytes of a value, up to `length`.
    pub async fn beginning(&self, found: FoundValue, length: u64) -> Result<Vec<u8>, Error> {
        let bytes = stream(
            Arc::clone(&self.finder.store),
            found,
            ByteRange { offset: 0, length },
        );
        Ok(bytes.await?.map_ok(Vec::from).try_concat().await?)
    }

    /// Counts a lookup whose value is a miss because another value that it needs is absent.
    pub fn count_incomplete(&self, caller: &Caller) {
        self.reads.lookups.count(Cache::Values, Lookup::Incomplete);
        caller.note(Noted::Values, Lookup::Incomplete.into(), String::new);
    }

    /// Begins to store a value, which replaces any previous one. Returns `None` if an access rule
    /// discards the upload.
    pub fn upload(
        &self,
        caller: &Caller,
        key: ValueKey,
        tool: String,
    ) -> Result<Option<ValueUpload>, Error> {
        if caller.permit(Permission::Push)? == Permit::Skip {
            return Ok(None);
        }
        let key = key.hash.within(caller.keyspace());
        let record = self.finder.new_record(caller, key, tool);
        Ok(Some(ValueUpload::new(self.clone(), key, record, caller)))
    }

    /// Removes a value. Returns `false` if there is none.
    #[instrument(level = "debug", skip_all, fields(%caller))]
    pub async fn remove(&self, caller: &Caller, key: ValueKey) -> Result<bool, Error> {
        if caller.permit(Permission::Push)? == Permit::Skip {
            return Ok(true);
        }
        let is_there = self.newest(caller, key).await?.is_some();
        if is_there {
            let key = key.hash.within(caller.keyspace());
            let mut record = self.finder.new_record(caller, key, String::new());
            record.value = Some(Value {
                removed: true,
                ..Value::default()
            });
            self.finder.write(key, &record).await?;
        }
        Ok(is_there)
    }

    /// Rejects a value that is too large, before it is sent.
    pub fn check_size(&self, bytes: u64) -> Result<(), Error> {
        if bytes > self.max_bytes {
            Err(Error::TooLarge(self.max_bytes))
        } else {
            Ok(())
        }
    }

    async fn open(
        &self,
        caller: &Caller,
        key: ValueKey,
        select: impl FnOnce(&FoundValue) -> ByteRange,
    ) -> Result<(Lookup, Opened), Error> {
        let Some(found) = self.newest(caller, key).await? else {
            return Ok((Lookup::Absent, None));
        };
        // A single piece needs no separate check, because reading it shows whether it is present.
        if found.pieces.len() > 1 && !self.is_complete(&found.pieces).await? {
            return Ok((Lookup::Incomplete, None));
        }
        let share = self.reads.limits.responses.share_of(caller);
        let range = select(&found);
        let store = Arc::clone(&self.finder.store);
        let opened = match share.admit_download(found.size).await? {
            Admitted::Stream(permit) => {
                let opened = stream(store, found.clone(), range).await;
                opened.map(|stream| Download::whole(stream, permit))
            }
            Admitted::Bursts(bursts) => {
                let value = found.clone();
                let bytes = overlap(range, 0, found.size);
                let open = move |range| stream(Arc::clone(&store), value.clone(), range).boxed();
                let opened = bursts.read(Box::new(open), bytes.start as u64..bytes.end as u64);
                Box::pin(opened).await.map(Download::sliced)
            }
        };
        match opened {
            Ok(download) => Ok((Lookup::Hit, Some((found, download)))),
            Err(weir_core::Error::NotFound(_)) => Ok((Lookup::Incomplete, None)),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the newest value of a key, whether or not its pieces are present.
    async fn newest(&self, caller: &Caller, key: ValueKey) -> Result<Option<FoundValue>, Error> {
        caller.check_pull()?;
        let _permit = self.reads.reserve(caller, RECORD_BYTES).await?;
        let own = self.record(caller, key).await?;
        let Some(fallback) = caller.fallback() else {
            return self.value_of(caller, own);
        };
        // Tools such as ccache update their values, so the later of the two records decides.
        let main = self.record(&fallback, key).await?;
        let written_at =
            |record: &Option<ActionRecord>| record.as_ref().map(|record| record.written_at);
        let is_own_later = written_at(&own) >= written_at(&main);
        if is_own_later
            && own
                .iter()
                .flat_map(|record| &record.value)
                .any(|value| value.removed)
        {
            return Ok(None);
        }
        let own = self.value_of(caller, own)?;
        let main = self.value_of(&fallback, main)?;
        let (later, earlier) = if is_own_later {
            (own, main)
        } else {
            (main, own)
        };
        Ok(match earlier {
            Some(_) if !self.is_usable(later.as_ref()).await? => earlier,
            _ => later,
        })
    }

    async fn is_usable(&self, found: Option<&FoundValue>) -> Result<bool, Error> {
        match found {
            Some(found) => self.is_complete(&found.pieces).await,
            None => Ok(false),
        }
    }

    async fn record(&self, caller: &Caller, key: ValueKey) -> Result<Option<ActionRecord>, Error> {
        let instance = caller.instance();
        let space = caller.keyspace();
        Ok(
            match (
                self.finder.newest(instance, key.hash.within(space)).await?,
                key.fallback,
            ) {
                (None, Some(other)) => self.finder.newest(instance, other.within(space)).await?,
                (record, _) => record,
            },
        )
    }

    fn value_of(
        &self,
        caller: &Caller,
        record: Option<ActionRecord>,
    ) -> Result<Option<FoundValue>, Error> {
        let Some(mut record) = record.filter(|record| !self.finder.is_removed(record)) else {
            return Ok(None);
        };
        let Some(value) = record.value.take() else {
            return Ok(None);
        };
        // Cap the timestamp. No real clock gets this far, and HTTP dates do not reach much further.
        let second = record.written_at.min(u32::MAX.into());
        let written_at = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
        // Timestamps have whole seconds, so round the age up.
        let age = Duration::from_secs((self.finder.now() + 1).saturating_sub(second));
        if caller.max_age().is_some_and(|limit| age > limit) {
            return Ok(None);
        }
        let malformed = |error| weir_core::Error::Internal(format!("a list of pieces: {error}"));
        Ok(Some(FoundValue {
            size: value.size,
            written_at,
            headers: value.headers,
            content: value.content,
            pieces: digest::unpack(&value.pieces).map_err(malformed)?,
        }))
    }

    /// Returns `true` if all pieces are readable, and renews their leases. Returns `false` only if
    /// one is certainly absent.
    async fn is_complete(&self, pieces: &[Digest]) -> Result<bool, Error> {
        let lease = self.finder.settings.lease();
        let readable = self.reads.readable.check(pieces, lease).await?;
        Ok(readable.absent().is_none())
    }
}

/// Streams a range of a value. Fails immediately if the first piece in the range cannot be read.
async fn stream(
    store: Arc<dyn BlobStore>,
    found: FoundValue,
    range: ByteRange,
) -> Result<BlobStream, weir_core::Error> {
    let mut parts = parts_within(&found.pieces, range).into_iter();
    let Some((first, part)) = parts.next() else {
        let content = found
            .content
            .slice(overlap(range, 0, found.content.len() as u64));
        let content = Some(content).filter(|content| !content.is_empty());
        return Ok(Box::pin(stream::iter(content.map(Ok))));
    };
    let first = store.get(first, part).await?;
    let others = stream::iter(parts).then(move |(piece, part)| {
        let store = store.clone();
        async move { store.get(piece, part).await }
    });
    Ok(Box::pin(first.chain(others.try_flatten())))
}

/// Returns the pieces that overlap a range of a value, each with the range to read from it.
fn parts_within(pieces: &[Digest], range: ByteRange) -> Vec<(Digest, ByteRange)> {
    let mut start = 0;
    let parts = pieces.iter().filter_map(|piece| {
        let bytes = overlap(range, start, piece.size);
        start += piece.size;
        let part = match (bytes.start as u64, bytes.len() as u64) {
            (_, 0) => return None,
            (_, length) if length == piece.size => ByteRange::ALL,
            (offset, length) => ByteRange { offset, length },
        };
        Some((*piece, part))
    });
    parts.collect()
}

/// Returns the part of a piece that lies within a range of its value. The piece begins at offset
/// `start` of the value.
fn overlap(range: ByteRange, start: u64, size: u64) -> Range<usize> {
    let within = |offset: u64| offset.saturating_sub(start).min(size) as usize;
    within(range.offset)..within(range.offset.saturating_add(range.length))
}
