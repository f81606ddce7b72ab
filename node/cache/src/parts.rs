//! The parts in which a blob may be stored under other hashes, which a purge has to erase too.
//!
//! The chunking layer knows the chunks that it has cut itself. The records of the action cache lead to
//! the other forms: the pieces of a value, the chunks that a client has cut in its own way, and a
//! large action result that has the blob inline. For the second, a splice leaves a *part list*, which
//! is a removed value that names the whole.

use std::{collections::BTreeSet, sync::Arc};

use futures::TryStreamExt;
use tokio::sync::mpsc;
use weir_core::{
    BlobHash, Digest, DigestFunction, Error,
    blob::{BlobStore, ByteRange},
    types::{digest, hasher::Hasher},
};
use weir_listener::listen::caller::Caller;
use weir_metadata::{
    ContentHash, ResultFilter,
    action_records::{inlines_purged, written},
    purges::ActionHash,
};
use weir_proto::cluster::{ActionRecord, Value};

use crate::{directories, result_finder::ResultFinder, values::PIECE_BYTES};

/// Maximum number of parts in one part list, which has to fit into a record.
const PARTS_PER_LIST: usize = 16_384;

/// Maximum number of uploads of purged blobs that wait for the erasure of their parts. Those of a
/// further one stay until the next upload or purge of that blob.
const MAX_RETURNED: usize = 16;

/// What holds the content of purged blobs, apart from those blobs and their own chunks.
#[derive(Clone, Default, Debug)]
pub struct Forms {
    /// Hashes of parts. Another blob may have the same part.
    pub parts: BTreeSet<[u8; 32]>,
    /// Hashes of encoded action results that have the content inline.
    pub containers: BTreeSet<ContentHash>,
    /// The values and results that consist of those.
    pub actions: Vec<ActionHash>,
}

/// A purged blob that a client has uploaded again in parts.
pub struct Returned {
    pub whole: ContentHash,
    pub parts: Vec<Digest>,
}

/// Records the parts of uploads. Cheap to clone.
#[derive(Clone)]
pub struct PartLists {
    finder: ResultFinder,
    returned: mpsc::Sender<Returned>,
}

impl PartLists {
    /// Also returns the queue of the purged blobs whose parts have returned.
    pub(crate) fn new(finder: ResultFinder) -> (Self, mpsc::Receiver<Returned>) {
        let (returned, queue) = mpsc::channel(MAX_RETURNED);
        (Self { finder, returned }, queue)
    }

    /// Records that `parts` are known to make up the blob `whole`. If that is purged, has them erased.
    pub(crate) async fn add(&self, caller: &Caller, whole: [u8; 32], parts: &[Digest]) {
        for list in parts.chunks(PARTS_PER_LIST) {
            let pieces = digest::pack(list);
            let key = Digest::of(&[&b"weir parts\0"[..], &whole, &pieces].concat());
            let key = BlobHash::from(key).within(caller.keyspace());
            let mut record = self.finder.new_record(caller, key, String::new());
            record.value = Some(Value {
                pieces: pieces.into(),
                removed: true,
                whole: whole.to_vec().into(),
                ..Value::default()
            });
            // Blobs can be stored with fewer nodes than records, so the upload goes on.
            if let Err(error) = self.finder.write(key, &record).await {
                tracing::warn!(%error, "cannot record the parts of a blob for a later purge");
            }
        }
        if self
            .finder
            .settings
            .with_blob_purges(|purges| purges.contains(&whole))
        {
            let whole = ContentHash(whole);
            let parts = parts.to_vec();
            let _ = self.returned.try_send(Returned { whole, parts });
        }
    }
}

/// Returns the hashes of the concatenation of `parts` under every digest function, or `None` if a
/// part is absent.
pub(crate) async fn hashes_of(
    store: &Arc<dyn BlobStore>,
    parts: &[Digest],
) -> Result<Option<[ContentHash; 2]>, Error> {
    let mut hashers = DigestFunction::ALL.map(Hasher::new);
    for part in parts {
        let mut buffers = match store.get(*part, ByteRange::ALL).await {
            Err(Error::NotFound(_)) => return Ok(None),
            opened => opened?,
        };
        while let Some(buffer) = buffers.try_next().await? {
            hashers.iter_mut().for_each(|hasher| hasher.update(&buffer));
            tokio::task::yield_now().await;
        }
    }
    Ok(Some(hashers.map(|hasher| ContentHash(hasher.finish()))))
}

impl ResultFinder {
    /// Searches all records for the forms of the blobs with these hashes. Only a value whose size is
    /// in `sizes` is read, or every large one if a size is unknown.
    pub async fn forms_of(
        &self,
        hashes: &BTreeSet<ContentHash>,
        sizes: &[Option<u64>],
    ) -> Result<Forms, Error> {
        let is_named = |hash: &[u8]| {
            hash.try_into()
                .is_ok_and(|bytes| hashes.contains(&ContentHash(bytes)))
        };
        let may_hold = |record: &ActionRecord| match &record.value {
            None => !record.result_blob.is_empty(),
            Some(value) if value.removed => is_named(&value.whole),
            Some(Value { size, .. }) => {
                *size > PIECE_BYTES as u64
                    && sizes
                        .iter()
                        .any(|value| value.is_none_or(|number| number == *size))
            }
        };
        let mut forms = Forms::default();
        let mut after = None;
        loop {
            let page = self.cache.find(&ResultFilter::default(), after).await.page;
            for found in page
                .found
                .values()
                .filter(|result| may_hold(&result.record))
            {
                self.add_forms(&mut forms, &found.record, &is_named).await?;
            }
            after = page.next;
            if after.is_none() {
                return Ok(forms);
            }
        }
    }

    /// Reads what a listed record refers to, and adds that to `forms` if it holds a named blob.
    async fn add_forms(
        &self,
        forms: &mut Forms,
        listed: &ActionRecord,
        is_named: &(impl Fn(&[u8]) -> bool + Sync),
    ) -> Result<(), Error> {
        let unpack = |packed: &[u8]| digest::unpack(packed).unwrap_or_default();
        let Some(action) = listed
            .action
            .first_chunk()
            .and_then(|bytes| BlobHash::unpack(bytes).ok())
        else {
            return Ok(());
        };
        let Some(mut record) = self.newest(&listed.instance, action).await? else {
            return Ok(());
        };
        if let Some(value) = &record.value {
            let pieces = unpack(&value.pieces);
            if value.removed {
                forms.parts.extend(pieces.iter().map(|digest| digest.hash));
                return Ok(());
            }
            let hashes = hashes_of(&self.store, &pieces).await?;
            if !hashes.iter().flatten().any(|hash| is_named(&hash.0)) {
                return Ok(());
            }
            forms.parts.extend(pieces.iter().map(|digest| digest.hash));
        } else {
            let Some(blob) = unpack(&record.result_blob).pop() else {
                return Ok(());
            };
            record.result = directories::read_whole(&*self.store, blob)
                .await?
                .unwrap_or_default();
            if !inlines_purged(&record, |hash| is_named(hash)) {
                return Ok(());
            }
            forms.containers.insert(ContentHash(blob.hash));
        }
        forms
            .actions
            .extend(written(&record).map(|result| result.action));
        Ok(())
    }
}
