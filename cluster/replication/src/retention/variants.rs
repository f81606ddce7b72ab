//! Tells the variants of an element apart, so that `keep_last` can count each separately.
//!
//! A BuildStream 2 artifact names a metadata blob that records the architecture and the operating
//! system of its sandbox. The rest of that blob, and the element's variables, change from version
//! to version too, so counting by them would retain old versions forever.
//!
//! The variant follows from the target's digest. It is therefore cached instead of stored, which
//! also covers the refs of earlier releases.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    num::NonZeroUsize,
    sync::Arc,
};

use lru::LruCache;
use parking_lot::Mutex;
use prost::Message;
use weir_core::{
    Digest,
    blob::{ClusterBlobs, batches_by_size},
    memory,
};
use weir_metadata::{
    Ref, RefKey, RefKind,
    refs::{artifact_name::PREFIX, metadata},
};
use weir_proto::buildstream::v2::Artifact;

use super::pass::cache_key;

/// Capacity of the cache. It takes 16 MB when it is full.
const MAX_CACHED_BLOBS: NonZeroUsize = NonZeroUsize::new(220_000).unwrap();

/// Maximum total size of the blobs that are read in one batch. A larger target is not an artifact.
const BATCH_BYTES: u64 = 4 << 20;

/// The variant of an artifact, as far as it can be determined now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Variant {
    /// Artifacts with the same number count together.
    Known(u64),
    /// The artifact cannot be read now, so nothing proves that a newer one replaces it.
    Unknown,
    /// The artifact was evicted, in whole or in part, so no build can use it.
    Evicted,
}

/// The number of the variant of all refs that record no architecture.
const UNLABELLED: u64 = 0;

/// Reads and caches the variants of artifacts. Clones share the cache.
#[derive(Clone)]
pub(super) struct Variants {
    blobs: Arc<dyn ClusterBlobs>,
    /// The variants of targets. A blocking mutex, never held across an await.
    cache: Arc<Mutex<LruCache<[u8; 16], u64>>>,
}

/// What was parsed from a set of blobs. A blob that is in neither field cannot be read now.
struct Parsed<T> {
    values: HashMap<Digest, T>,
    evicted: HashSet<Digest>,
}

impl Variants {
    pub(super) fn new(blobs: Arc<dyn ClusterBlobs>) -> Self {
        let cache = LruCache::sparse(memory::scaled_entries(MAX_CACHED_BLOBS));
        Self {
            blobs,
            cache: Arc::new(Mutex::new(cache)),
        }
    }

    /// Returns the variant of each ref.
    pub(super) async fn of(&self, refs: &[&(RefKey, Ref)]) -> Vec<Variant> {
        let cached = |(key, found): &&(RefKey, Ref)| {
            let target = found.value.digest;
            let is_artifact = key.kind == RefKind::Blob && key.uri.starts_with(PREFIX);
            if is_artifact && !found.value.index_only && (1..=BATCH_BYTES).contains(&target.size) {
                self.cache.lock().get(&cache_key(&target)).copied()
            } else {
                Some(UNLABELLED)
            }
        };
        let known: Vec<_> = refs.iter().map(cached).collect();
        let unread = refs.iter().zip(&known).filter(|(_, known)| known.is_none());
        let targets = unread.map(|(row, _)| row.1.value.digest).collect();
        let artifacts = self.parse(targets, metadata_of).await;
        let files = artifacts.values.values().flatten().copied().collect();
        let files = self.parse(files, |_, bytes| platform_of(bytes)).await;
        let read = |found: &Ref| {
            let target = found.value.digest;
            // The nodes may evict the blobs of an archived ref, which is still usable.
            let is_evicted = |evicted: &HashSet<Digest>, blob| {
                evicted.contains(&blob) && found.archive.is_none()
            };
            let number = match artifacts.values.get(&target) {
                None if is_evicted(&artifacts.evicted, target) => return Variant::Evicted,
                None => return Variant::Unknown,
                Some(None) => UNLABELLED,
                Some(Some(file)) => match files.values.get(file) {
                    Some(number) => *number,
                    None if is_evicted(&files.evicted, *file) => return Variant::Evicted,
                    // Artifacts with the same metadata certainly have the same variant.
                    None => return Variant::Known(number_of(*file)),
                },
            };
            self.cache.lock().put(cache_key(&target), number);
            Variant::Known(number)
        };
        let variants = refs.iter().zip(known);
        variants
            .map(|(row, known)| known.map_or_else(|| read(&row.1), Variant::Known))
            .collect()
    }

    async fn parse<T>(&self, blobs: BTreeSet<Digest>, parse: fn(Digest, &[u8]) -> T) -> Parsed<T> {
        let blobs = Vec::from_iter(blobs);
        let mut values = HashMap::new();
        for batch in batches_by_size(&blobs, BATCH_BYTES) {
            for (blob, bytes) in self.blobs.peek_batch(batch).await {
                values.insert(blob, parse(blob, &bytes));
            }
        }
        let mut unread = BTreeSet::from_iter(blobs);
        unread.retain(|blob| !values.contains_key(blob));
        let mut evicted = HashSet::new();
        if unread.is_empty() {
            return Parsed { values, evicted };
        }
        let presence = self.blobs.presence(unread.clone()).await;
        for blob in unread {
            if presence.idle.contains_key(&blob) {
                let bytes = self.blobs.peek_whole(blob).await;
                values.extend(bytes.map(|bytes| (blob, parse(blob, &bytes))));
            } else if presence.lost.contains(&blob) || !presence.may_hide_blobs {
                // As for manifests, fewer copies than a write quorum count as none.
                evicted.insert(blob);
            }
        }
        Parsed { values, evicted }
    }
}

/// Returns the blob in which an artifact records its sandbox, if it has one of a readable size.
fn metadata_of(target: Digest, bytes: &[u8]) -> Option<Digest> {
    let named = Artifact::decode(bytes).ok()?.low_diversity_meta?;
    let file = Digest::parse(&named.hash, named.size_bytes).ok()?;
    let is_readable = (1..=metadata::MAX_BYTES).contains(&file.size);
    is_readable.then(|| file.within(target.space))
}

/// Returns the number for the operating system and architecture in an artifact's metadata.
fn platform_of(bytes: &[u8]) -> u64 {
    let values = metadata::flatten(&String::from_utf8_lossy(bytes)).unwrap_or_default();
    match ["sandbox-config.build-os", "sandbox-config.build-arch"].map(|text| values.get(text)) {
        [None, None] => UNLABELLED,
        platform => number_of(Digest::of(format!("{platform:?}").as_bytes())),
    }
}

fn number_of(digest: Digest) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|index| digest.hash[index]))
}
