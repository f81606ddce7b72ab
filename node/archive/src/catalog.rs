//! The catalog: a snapshot of the archive's packs, used to look up and read blobs.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use tokio::time::Instant;
use weir_cache::sources::{SourceError, SourceStream};
use weir_core::{
    Digest,
    blob::{SMALL_BLOB_BYTES, batches_by_size},
};
use weir_metadata::archive::PackId;

use super::{
    bucket::{Bucket, BucketError, Tag},
    checks::Checks,
    index::Index,
    marker,
    objects::{self, blocking},
    pack::{self, Entry, List, PackFile, Table},
    tables::Tables,
};

/// Maximum number of concurrent requests of one operation.
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// Maximum number of concurrent requests of a verification, which reads longer runs of entries.
const MAX_CONCURRENT_VERIFY_REQUESTS: usize = 3;

/// Delay per unreadable pack table before all such tables are requested again.
const RETRY_DELAY_PER_TABLE: Duration = Duration::from_millis(100);

/// Bytes of a large blob that are requested together. Two such windows are in flight.
const WINDOW_BYTES: u64 = 2 << 20;

/// Predicate that decides whether the copy of a blob in a pack may be used.
pub(super) type Usable<'a> = &'a (dyn Fn(PackId, Digest) -> bool + Sync);

/// Predicate that accepts every copy, including those in retired packs.
pub(super) const ANY_COPY: Usable<'static> = &|_, _| true;

/// A snapshot of the archive's packs and their index. Cheap to clone.
#[derive(Clone)]
pub(super) struct Catalog {
    pub(super) bucket: Bucket,
    pub(super) tables: Arc<Tables>,
    pub(super) index: Arc<Index>,
    pub(super) checks: Arc<Checks>,
    /// Packs that are not in the index, because their table is damaged.
    pub(super) unreadable: Arc<[PackFile]>,
    /// Packs that are not in the index because the request for their table failed. They may
    /// contain any blob.
    pub(super) unreachable: Arc<[(PackFile, BucketError)]>,
    /// Earliest time at which the tables of `unreachable` are requested again.
    retry_at: Instant,
}

/// Location of a small blob, or of a piece of a large one: a pack and an entry in it.
pub(super) type EntryLocation = (PackFile, Entry);

/// Result of reading one run of adjacent entries: the pack, the number of entries requested, and
/// the intact entries.
type ReadRun = (PackId, usize, Result<Vec<(Entry, Bytes)>, BucketError>);

/// The blobs that were read from the archive.
#[derive(Default)]
pub(super) struct Read {
    pub(super) blobs: HashMap<Digest, Bytes>,
    /// An error that may explain missing blobs. If set, they may exist even though they were not
    /// read.
    pub(super) failure: Option<BucketError>,
}

/// The result of verifying copies of blobs in packs.
#[derive(Default)]
pub(super) struct Verification {
    pub(super) damaged: BTreeSet<PackId>,
    /// Packs for which the bucket rejected the read.
    pub(super) rejected: BTreeSet<PackId>,
}

impl Read {
    pub(super) fn get(&self, blob: Digest) -> Result<Bytes, SourceError> {
        let absent = || {
            self.failure
                .clone()
                .map_or(SourceError::NotFound(blob), Into::into)
        };
        self.blobs.get(&blob).cloned().ok_or_else(absent)
    }
}

impl From<BucketError> for SourceError {
    fn from(error: BucketError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl Catalog {
    pub(super) fn empty(bucket: Bucket, tables: Arc<Tables>, checks: Arc<Checks>) -> Self {
        Self {
            bucket,
            tables,
            index: Arc::default(),
            checks,
            unreadable: Arc::default(),
            unreachable: Arc::default(),
            retry_at: Instant::now(),
        }
    }

    /// Lists the bucket, and returns an up-to-date catalog.
    pub(super) async fn refreshed(&self) -> Result<Self, BucketError> {
        let objects = self.bucket.list(pack::DIRECTORY).await?;
        let packs = objects
            .iter()
            .filter_map(|object| Some((PackFile::of(object)?, object.tag)));
        self.checks
            .list(&packs.clone().map(|(file, tag)| (file.id, tag)).collect());
        let listed: HashSet<_> = packs.map(|(file, _)| file).collect();
        let mut known: HashSet<_> = self.index.packs().iter().copied().collect();
        if listed == known && self.files().count() == known.len() {
            return Ok(self.clone());
        }
        let mut unreachable = self.unreachable.to_vec();
        let is_retried = Instant::now() >= self.retry_at;
        unreachable.retain(|(file, _)| listed.contains(file) && !is_retried);
        known.extend(unreachable.iter().map(|(file, _)| *file));
        let new: Vec<_> = listed.difference(&known).copied().collect();
        let old = Arc::clone(&self.index);
        let mut builder = blocking(move || old.retaining(|file| listed.contains(file))).await?;
        let mut unreadable = Vec::new();
        // The probe runs inside the stream, because a wait in the loop below would pause the other
        // requests, and one of them may hold a lock that the probe needs.
        let load = |file| async move {
            let table = self.table(file).await;
            if table.as_ref().is_err_and(|error| !error.is_rejection()) {
                // Stop if the bucket is down, or every other table would also wait for its timeout.
                marker::probe(&self.bucket).await?;
            }
            Ok::<_, BucketError>((file, table))
        };
        let mut tables = stream::iter(new)
            .map(load)
            .buffered(MAX_CONCURRENT_REQUESTS)
            .boxed();
        while let Some((file, table)) = tables.try_next().await? {
            match table {
                Ok(Some(table)) => builder.add(file, &table),
                Ok(None) => unreadable.push(file),
                Err(error) => unreachable.push((file, error)),
            }
        }
        Ok(Self {
            index: Arc::new(blocking(move || builder.finish()).await?),
            retry_at: if is_retried {
                Instant::now() + RETRY_DELAY_PER_TABLE * unreachable.len() as u32
            } else {
                self.retry_at
            },
            unreadable: unreadable.into(),
            unreachable: unreachable.into(),
            ..self.clone()
        })
    }

    /// Fails if some pack may hold blobs that the index does not have.
    pub(super) fn check_whole(&self) -> Result<(), BucketError> {
        match &*self.unreachable {
            [] => Ok(()),
            [(_, error)] => Err(error.clone()),
            [(_, error), others @ ..] => Err(BucketError::Failed(format!(
                "{error}; {} other packs cannot be read either",
                others.len()
            ))),
        }
    }

    /// Adds a pack that was just written and read back.
    pub(super) async fn add(
        &mut self,
        file: PackFile,
        tag: Tag,
        table: Table,
    ) -> Result<(), BucketError> {
        self.checks.add(file.id, tag);
        self.checks.note_verified(file.id, table.entries.iter());
        let old = Arc::clone(&self.index);
        let table = self.tables.insert(file, table);
        let add = move || {
            let mut builder = old.retaining(|_| true);
            builder.add(file, &table);
            builder.finish()
        };
        self.index = Arc::new(blocking(add).await?);
        Ok(())
    }

    /// Returns `false` if the archive certainly does not have the blob. Sends no request.
    pub(super) fn may_have(&self, blob: Digest) -> bool {
        !self.index.rows_of(blob).is_empty()
    }

    /// Returns all packs, including those that are not in the index.
    pub(super) fn files(&self) -> impl Iterator<Item = &PackFile> {
        let unreachable = self.unreachable.iter().map(|(file, _)| file);
        let indexed = self.index.packs().iter();
        indexed.chain(self.unreadable.iter()).chain(unreachable)
    }

    pub(super) async fn table(&self, file: PackFile) -> Result<Option<Arc<Table>>, BucketError> {
        self.tables.get(&self.bucket, file).await
    }

    /// Calls `look` for each pair of a blob and a pack that may contain it. `look` returns `true`
    /// if it found the blob. Fails only if a table that could not be read may contain a blob that
    /// was not found.
    async fn visit(
        &self,
        blobs: &[Digest],
        usable: Usable<'_>,
        mut look: impl FnMut(PackFile, &Table, Digest) -> bool,
    ) -> Result<(), BucketError> {
        let mut by_pack: BTreeMap<PackId, (PackFile, Vec<Digest>)> = BTreeMap::new();
        for blob in blobs {
            for file in self
                .index
                .packs_of(*blob)
                .filter(|file| usable(file.id, *blob))
            {
                let (_, wanted) = by_pack.entry(file.id).or_insert((*file, Vec::new()));
                wanted.push(*blob);
            }
        }
        let mut found = HashSet::new();
        let mut rejected = Vec::new();
        for (file, wanted) in by_pack.into_values() {
            match self.table(file).await {
                Ok(Some(table)) => {
                    found.extend(wanted.into_iter().filter(|blob| look(file, &table, *blob)));
                }
                Ok(None) => {}
                Err(error) if error.is_rejection() => rejected.push((wanted, error)),
                Err(error) => return Err(error),
            }
        }
        rejected.retain(|(wanted, _)| !wanted.iter().all(|blob| found.contains(blob)));
        rejected.pop().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Returns one location for each of these small blobs that is in the archive.
    pub(super) async fn locate(
        &self,
        blobs: &[Digest],
        usable: Usable<'_>,
    ) -> Result<HashMap<Digest, EntryLocation>, BucketError> {
        let mut places = HashMap::new();
        let look = |file, table: &Table, blob| {
            places.extend(table.entry(blob).map(|entry| (blob, (file, entry))));
            places.contains_key(&blob)
        };
        self.visit(blobs, usable, look).await?;
        Ok(places)
    }

    pub(super) async fn list(
        &self,
        blob: Digest,
        usable: Usable<'_>,
    ) -> Result<Option<List>, BucketError> {
        let mut found = None;
        let look = |_, table: &Table, blob| {
            found = found.take().or_else(|| table.list(blob).cloned());
            found.is_some()
        };
        self.visit(&[blob], usable, look).await?;
        Ok(found)
    }

    /// Returns the blobs that are wholly or partly missing from the archive, in their original
    /// order.
    pub(super) async fn missing(
        &self,
        blobs: &[Digest],
        usable: Usable<'_>,
    ) -> Result<Vec<Digest>, BucketError> {
        Ok(self.find(blobs, usable).await?.0)
    }

    /// Returns the missing blobs like [`Self::missing`], and also the locations of the other blobs.
    pub(super) async fn find(
        &self,
        blobs: &[Digest],
        usable: Usable<'_>,
    ) -> Result<(Vec<Digest>, Vec<EntryLocation>), BucketError> {
        let (small, large): (Vec<Digest>, Vec<_>) =
            blobs.iter().partition(|blob| blob.size <= SMALL_BLOB_BYTES);
        let mut places = self.locate(&small, usable).await?;
        let mut whole = HashSet::new();
        for blob in large {
            if let Some(list) = self.list(blob, usable).await? {
                let pieces = self.locate(&list.pieces, usable).await?;
                if list.pieces.iter().all(|piece| pieces.contains_key(piece)) {
                    whole.insert(blob);
                    places.extend(pieces);
                }
            }
        }
        let mut missing = blobs.to_vec();
        missing.retain(|digest| {
            !digest.is_empty_blob() && !places.contains_key(digest) && !whole.contains(digest)
        });
        Ok((missing, places.into_values().collect()))
    }

    /// Reads entries, with one request for each run of adjacent entries.
    fn read_places(
        &self,
        mut places: Vec<EntryLocation>,
        requests: usize,
    ) -> BoxStream<'_, ReadRun> {
        places.sort_unstable_by_key(|(file, entry)| (file.id, entry.offset));
        let mut runs = Vec::new();
        for of_pack in places.chunk_by(|one, other| one.0 == other.0) {
            let entries: Vec<_> = of_pack.iter().map(|(_, entry)| *entry).collect();
            runs.extend(objects::runs(&entries).map(|run| (of_pack[0].0, run.to_vec())));
        }
        let read = move |(file, run): (PackFile, Vec<Entry>)| async move {
            let read = objects::read_run(&self.bucket, &file, &run).await;
            match &read {
                Ok(read) if read.len() < run.len() => self.checks.distrust(file.id),
                Ok(_) => self.checks.note_verified(file.id, run.iter()),
                Err(_) => {}
            }
            (file.id, run.len(), read)
        };
        stream::iter(runs)
            .map(read)
            .buffer_unordered(requests)
            .boxed()
    }

    /// Reads and hashes the given copies, except those that were verified recently.
    pub(super) async fn verify(
        &self,
        mut places: Vec<EntryLocation>,
    ) -> Result<Verification, BucketError> {
        places.retain(|(file, entry)| !self.checks.is_verified(file.id, entry));
        let mut result = Verification::default();
        let mut runs = self.read_places(places, MAX_CONCURRENT_VERIFY_REQUESTS);
        while let Some((pack, count, read)) = runs.next().await {
            match read {
                Ok(read) => result.damaged.extend((read.len() < count).then_some(pack)),
                Err(error) if error.is_rejection() => _ = result.rejected.insert(pack),
                Err(error) => return Err(error),
            }
        }
        Ok(result)
    }

    /// Reads and verifies small blobs. If a copy is damaged, deleted or rejected, another copy is
    /// tried. Fails if the bucket itself is failing.
    pub(super) async fn read(&self, blobs: &[Digest]) -> Result<Read, BucketError> {
        let mut read = Read::default();
        let mut tried = HashSet::new();
        loop {
            let wanted = blobs.iter().filter(|blob| !read.blobs.contains_key(*blob));
            let wanted: Vec<_> = wanted.copied().collect();
            let is_untried = |pack, blob| !tried.contains(&(pack, blob));
            let places = self.locate(&wanted, &is_untried).await?;
            if places.is_empty() {
                read.failure = read.failure.or(self.check_whole().err());
                return Ok(read);
            }
            tried.extend(places.iter().map(|(blob, (file, _))| (file.id, *blob)));
            let mut runs =
                self.read_places(places.into_values().collect(), MAX_CONCURRENT_REQUESTS);
            while let Some((pack, count, intact)) = runs.next().await {
                match intact {
                    Ok(intact) => {
                        if intact.len() < count {
                            self.checks.note_damaged(pack);
                        }
                        let intact = intact.into_iter();
                        read.blobs
                            .extend(intact.map(|(entry, bytes)| (entry.blob, bytes)));
                    }
                    Err(error) if error.is_rejection() => read.failure = Some(error),
                    Err(error) => return Err(error),
                }
            }
        }
    }

    /// Opens a blob of any size as a stream.
    pub(super) async fn open(&self, blob: Digest) -> Result<SourceStream, SourceError> {
        let pieces = match blob.size {
            0 => Vec::new(),
            1..=SMALL_BLOB_BYTES => {
                let bytes = self.read(&[blob]).await?.get(blob)?;
                return Ok(stream::iter([Ok(bytes)]).boxed());
            }
            _ => {
                let list = self.list(blob, ANY_COPY).await?;
                if list.is_none() {
                    self.check_whole()?;
                }
                list.ok_or(SourceError::NotFound(blob))?.pieces
            }
        };
        let windows = batches_by_size(&pieces, WINDOW_BYTES).into_iter();
        let windows: Vec<_> = windows.map(<[Digest]>::to_vec).collect();
        let catalog = self.clone();
        let read_window = move |window: Vec<Digest>| {
            let catalog = catalog.clone();
            async move {
                let read = catalog.read(&window).await?;
                let bytes = |piece: &Digest| match read.get(*piece) {
                    Err(SourceError::NotFound(_)) => Err(SourceError::NotFound(blob)),
                    bytes => bytes,
                };
                Ok::<_, SourceError>(stream::iter(window.iter().map(bytes).collect::<Vec<_>>()))
            }
        };
        let windows = stream::iter(windows).map(read_window).buffered(2);
        Ok(windows.try_flatten().boxed())
    }
}
