//! The packs of the archive at one moment, and the lookup and reading of blobs in them.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use weir_cluster::{
    Digest,
    blob::{SMALL_BLOB_BYTES, batches_by_size},
    state::archive::PackId,
};

use super::{
    bucket::{Bucket, BucketError},
    index::Index,
    objects::{self, blocking},
    pack::{self, Entry, List, PackFile, Table},
    tables::Tables,
};
use crate::service::sources::{SourceError, SourceStream};

/// Requests that one operation has in flight.
const REQUESTS: usize = 8;

/// Bytes of a large blob that are requested together. Two such windows are in flight.
const WINDOW_BYTES: u64 = 2 << 20;

/// Decides whether the copy of a blob in a pack counts.
pub(super) type Usable<'a> = &'a (dyn Fn(PackId, Digest) -> bool + Sync);

/// Every copy counts, in retired packs too.
pub(super) const ANY_COPY: Usable<'static> = &|_, _| true;

/// See the [module](self). Cheap to clone.
#[derive(Clone)]
pub(super) struct Catalog {
    pub(super) bucket: Bucket,
    pub(super) tables: Arc<Tables>,
    pub(super) index: Arc<Index>,
    /// Packs that are not in the index, because their table or size is wrong.
    pub(super) unreadable: Arc<[PackFile]>,
}

impl From<BucketError> for SourceError {
    fn from(error: BucketError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl Catalog {
    pub(super) fn empty(bucket: Bucket, tables: Arc<Tables>) -> Self {
        Self {
            bucket,
            tables,
            index: Arc::default(),
            unreadable: Arc::default(),
        }
    }

    /// The catalog of the packs that the bucket lists now.
    pub(super) async fn refreshed(&self) -> Result<Self, BucketError> {
        let objects = self.bucket.list(pack::DIRECTORY).await?;
        let listed: HashSet<_> = objects.iter().filter_map(PackFile::of).collect();
        let known: HashSet<_> = self.index.packs().iter().copied().collect();
        if listed == known && self.unreadable.is_empty() {
            return Ok(self.clone());
        }
        let new: Vec<_> = listed.difference(&known).copied().collect();
        let old = Arc::clone(&self.index);
        let mut builder = blocking(move || old.retaining(|file| listed.contains(file))).await?;
        let mut unreadable = Vec::new();
        let mut tables = stream::iter(new)
            .map(|file| async move { (file, self.table(file).await) })
            .buffered(REQUESTS)
            .boxed();
        while let Some((file, table)) = tables.next().await {
            match table? {
                Some(table) => builder.add(file, &table),
                None => unreadable.push(file),
            }
        }
        Ok(Self {
            index: Arc::new(blocking(move || builder.finish()).await?),
            unreadable: unreadable.into(),
            ..self.clone()
        })
    }

    /// Adds a pack that was just written.
    pub(super) async fn add(&mut self, file: PackFile, table: Table) -> Result<(), BucketError> {
        let (old, table) = (Arc::clone(&self.index), self.tables.remember(file, table));
        let add = move || {
            let mut builder = old.retaining(|_| true);
            builder.add(file, &table);
            builder.finish()
        };
        self.index = Arc::new(blocking(add).await?);
        Ok(())
    }

    /// `false` if the archive certainly does not have the blob. Costs no request.
    pub(super) fn may_have(&self, blob: Digest) -> bool {
        !self.index.rows_of(blob).is_empty()
    }

    /// All packs, unreadable ones included.
    pub(super) fn files(&self) -> impl Iterator<Item = &PackFile> {
        self.index.packs().iter().chain(self.unreadable.iter())
    }

    pub(super) async fn table(&self, file: PackFile) -> Result<Option<Arc<Table>>, BucketError> {
        self.tables.get(&self.bucket, file).await
    }

    /// Calls `look` for each pack that may hold some of the blobs, with those blobs.
    async fn visit(
        &self,
        blobs: &[Digest],
        usable: Usable<'_>,
        mut look: impl FnMut(PackFile, &Table, Digest),
    ) -> Result<(), BucketError> {
        let mut by_pack: BTreeMap<PackId, (PackFile, Vec<Digest>)> = BTreeMap::new();
        for blob in blobs {
            for file in self.index.packs_of(*blob).filter(|it| usable(it.id, *blob)) {
                let (_, wanted) = by_pack.entry(file.id).or_insert((*file, Vec::new()));
                wanted.push(*blob);
            }
        }
        for (file, wanted) in by_pack.into_values() {
            if let Some(table) = self.table(file).await? {
                wanted.into_iter().for_each(|blob| look(file, &table, blob));
            }
        }
        Ok(())
    }

    /// One place of each of these small blobs that the archive has.
    pub(super) async fn locate(
        &self,
        blobs: &[Digest],
        usable: Usable<'_>,
    ) -> Result<HashMap<Digest, (PackFile, Entry)>, BucketError> {
        let mut places = HashMap::new();
        let look = |file, table: &Table, blob| {
            places.extend(table.entry(blob).map(|entry| (blob, (file, entry))));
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
        };
        self.visit(&[blob], usable, look).await?;
        Ok(found)
    }

    /// Those of the blobs that the archive does not have completely, in the same order.
    pub(super) async fn missing(
        &self,
        blobs: &[Digest],
        usable: Usable<'_>,
    ) -> Result<Vec<Digest>, BucketError> {
        let mut present = HashSet::new();
        let look = |_, table: &Table, blob| present.extend(table.entry(blob).map(|it| it.blob));
        self.visit(blobs, usable, look).await?;
        for blob in blobs.iter().filter(|blob| blob.size > SMALL_BLOB_BYTES) {
            if let Some(list) = self.list(*blob, usable).await? {
                let places = self.locate(&list.pieces, usable).await?;
                if list.pieces.iter().all(|piece| places.contains_key(piece)) {
                    present.insert(*blob);
                }
            }
        }
        let is_missing = |blob: &&Digest| !blob.is_empty_blob() && !present.contains(*blob);
        Ok(blobs.iter().filter(is_missing).copied().collect())
    }

    /// Reads and verifies small blobs, with one request for each run of neighbours. A damaged or
    /// deleted copy is skipped for another one. Omits the blobs without an intact copy.
    pub(super) async fn read(
        &self,
        blobs: &[Digest],
    ) -> Result<HashMap<Digest, Bytes>, BucketError> {
        let mut read = HashMap::new();
        let mut tried = HashSet::new();
        loop {
            let wanted = blobs.iter().filter(|blob| !read.contains_key(*blob));
            let wanted: Vec<_> = wanted.copied().collect();
            let is_untried = |pack, blob| !tried.contains(&(pack, blob));
            let places = self.locate(&wanted, &is_untried).await?;
            if places.is_empty() {
                return Ok(read);
            }
            let mut by_pack: HashMap<PackFile, Vec<Entry>> = HashMap::new();
            for (file, entry) in places.into_values() {
                tried.insert((file.id, entry.blob));
                by_pack.entry(file).or_default().push(entry);
            }
            let mut runs = Vec::new();
            for (file, mut entries) in by_pack {
                entries.sort_unstable_by_key(|entry| entry.offset);
                runs.extend(objects::runs(&entries).map(|run| (file, run.to_vec())));
            }
            let mut responses = stream::iter(runs)
                .map(
                    |(file, run)| async move { objects::read_run(&self.bucket, &file, &run).await },
                )
                .buffer_unordered(REQUESTS)
                .boxed();
            while let Some(response) = responses.next().await {
                match response {
                    Ok(blobs) => read.extend(blobs),
                    Err(BucketError::NotFound(_)) => {}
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
                let bytes = self.read(&[blob]).await?.remove(&blob);
                let bytes = bytes.ok_or(SourceError::NotFound(blob))?;
                return Ok(stream::iter([Ok(bytes)]).boxed());
            }
            _ => {
                let list = self.list(blob, ANY_COPY).await?;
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
                let bytes = |piece| read.get(piece).cloned().ok_or(SourceError::NotFound(blob));
                Ok::<_, SourceError>(stream::iter(window.iter().map(bytes).collect::<Vec<_>>()))
            }
        };
        let windows = stream::iter(windows).map(read_window).buffered(2);
        Ok(windows.try_flatten().boxed())
    }
}
