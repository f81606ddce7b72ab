//! Builds the closure of a push: reads its directories, renews leases, and stores the
//! manifest. The walk itself is in [`closure`](weir_reapi::tree::closure).

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use tokio::sync::Semaphore;
use weir_core::{
    Digest, Error, Keyspace,
    blob::{BlobStore, Lease, SMALL_BLOB_BYTES, Verified, put_blob},
    task::spawn_blocking,
};
use weir_listener::config::{ApiConfig, MAX_CLOSURE_DIGESTS};
use weir_metadata::refs::manifest::{self, ArtifactParts};
use weir_reapi::{
    artifact::Format,
    tree::{
        BatchLimits,
        closure::{ClosureLimits, ClosureWalk, Taken},
    },
};
use weir_replication::chunking::Chunked;

use crate::{directories, read_repair, settings::ClusterSettings};

/// Number of digests in one FindMissing call. They take 4 MiB on the wire between nodes.
const LOOKUP_BATCH_SIZE: usize = 100_000;

/// Maximum number of times that the closure of one push is walked. The push holds its permit for
/// all of them.
const MAX_WALKS: usize = 3;

/// The blobs and directories that a push references in addition to its target.
#[derive(Clone, Default, Debug)]
pub struct Roots {
    pub blobs: Vec<Digest>,
    pub directories: Vec<Digest>,
}

/// The blob that a ref resolves to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    Blob(Digest),
    /// A Directory or Tree: everything below it belongs to the closure.
    Directory(Digest),
}

/// The reason why a closure was not stored.
#[derive(Debug)]
pub(crate) enum ClosureError {
    /// The target of the ref is not in the store.
    TargetAbsent(Digest),
    /// The target of a directory ref is neither a Directory nor a Tree message.
    NotADirectory(Digest),
    /// The closure contains this blob, which is purged.
    Purged(Digest),
    Store(Error),
}

impl From<Error> for ClosureError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl Roots {
    /// Returns the same references in another keyspace.
    pub(crate) fn within(mut self, space: Keyspace) -> Self {
        for digest in self.blobs.iter_mut().chain(&mut self.directories) {
            digest.space = space;
        }
        self
    }
}

impl Target {
    /// Returns the same target in another keyspace.
    pub(crate) fn within(self, space: Keyspace) -> Self {
        match self {
            Self::Blob(digest) => Self::Blob(digest.within(space)),
            Self::Directory(digest) => Self::Directory(digest.within(space)),
        }
    }

    pub(crate) fn digest(self) -> Digest {
        match self {
            Self::Blob(digest) | Self::Directory(digest) => digest,
        }
    }
}

/// How a closure walk treats an absent blob.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Absent {
    /// The blob is treated as a leaf, and the walk continues.
    Skipped,
    Rejected,
}

/// The blobs of a ref, each with the parts of the artifact that it belongs to.
type Closure = Vec<(Digest, ArtifactParts)>;

/// The directories that a walk has not read. One has an error if too few nodes responded, and is
/// absent otherwise.
type Unread = HashMap<Digest, Option<Error>>;

/// Builds closures and stores their manifests.
#[derive(Clone)]
pub(crate) struct ClosureBuilder {
    store: Arc<dyn BlobStore>,
    chunked: Option<Chunked>,
    settings: ClusterSettings,
    limits: ClosureLimits,
    /// How [`Self::build`] treats absent references.
    absent: Absent,
    /// The bytes of the target, if the caller has read them already.
    message: Option<Bytes>,
    /// Limits the number of concurrent walks. A walk waits for its permit without a deadline,
    /// because RESOURCE_EXHAUSTED would make BuildStream skip the artifact.
    permits: Arc<Semaphore>,
    /// Memory budget in KiB for messages that are larger than a batch. All walks together get as
    /// much as a single walk may read.
    large_kib: Arc<Semaphore>,
}

impl ClosureBuilder {
    pub(crate) fn new(
        store: Arc<dyn BlobStore>,
        chunked: Option<Chunked>,
        settings: ClusterSettings,
        config: &ApiConfig,
    ) -> Self {
        Self {
            store,
            chunked,
            settings,
            limits: ClosureLimits {
                digests: config.closure_digests.min(MAX_CLOSURE_DIGESTS),
                directory_bytes: config.closure_directory_bytes,
                depth: config.closure_depth,
            },
            absent: Absent::Skipped,
            message: None,
            permits: Arc::new(Semaphore::new(config.closures_at_once.max(1))),
            large_kib: Arc::new(Semaphore::new(kib(config.closure_directory_bytes) as usize)),
        }
    }

    /// Returns a builder for which any absent blob is an error.
    pub(super) fn strict(&self) -> Self {
        Self {
            absent: Absent::Rejected,
            ..self.clone()
        }
    }

    /// Returns a builder that uses `message` as the target's bytes instead of reading them again.
    pub(super) fn with_message(&self, message: Bytes) -> Self {
        Self {
            message: Some(message),
            ..self.clone()
        }
    }

    /// Lists the blobs below `roots`, whose directories must be readable from `store`. This
    /// acquires no permit, because that store may be slow and pushes must not wait for it.
    pub(super) async fn resolve(
        &self,
        store: Arc<dyn BlobStore>,
        roots: &Roots,
    ) -> Result<Vec<Digest>, ClosureError> {
        let builder = Self {
            store,
            ..self.clone()
        };
        let nothing = Target::Blob(Digest::EMPTY);
        let (closure, _) = builder.walk(nothing, roots, Absent::Rejected).await?;
        Ok(closure.into_iter().map(|(digest, _)| digest).collect())
    }

    /// Walks the references of a push, grants this lease to all blobs that are present, and stores
    /// their manifest. Returns the manifest's digest, or `None` if the ref needs no blob other than
    /// its target.
    ///
    /// Absent references are left out of the manifest: clients list directories that
    /// they never upload, and a ref may be complete without them. A purged one is an error, since
    /// the client did upload it, and whoever pulls the ref would miss it.
    pub(crate) async fn build(
        &self,
        target: Target,
        roots: &Roots,
        lease: Lease,
    ) -> Result<Option<Digest>, ClosureError> {
        let plain = roots.blobs.is_empty() && roots.directories.is_empty();
        if let (Target::Blob(digest), true) = (target, plain) {
            let closure = vec![(digest, ArtifactParts::OTHER)];
            return match &self.present(digest, closure, lease).await?[..] {
                [] => Err(ClosureError::TargetAbsent(digest)),
                _ => Ok(None),
            };
        }
        let permit = self.permits.acquire().await;
        let (present, stored) = self.walk_present(target, roots, lease).await?;
        drop(permit);
        let target = target.digest();
        if !target.is_empty_blob() && !present.iter().any(|(digest, _)| *digest == target) {
            return Err(ClosureError::TargetAbsent(target));
        }
        let manifest = match stored {
            Some(manifest) => Some(manifest),
            None => self.put_manifest(target, present).await?,
        };
        let Some(manifest) = manifest else {
            return Ok(None);
        };
        if lease.pass > 0 {
            let kept = Lease::kept(lease.pass);
            missing(&*self.store, &[manifest], kept).await?;
        }
        Ok(Some(manifest))
    }

    /// Stores the manifest of a closure, unless the closure has no blob other than its target.
    async fn put_manifest(
        &self,
        target: Digest,
        closure: Closure,
    ) -> Result<Option<Digest>, Error> {
        if closure.iter().all(|(digest, _)| *digest == target) {
            return Ok(None);
        }
        let manifest = manifest::encode(target.space, closure).into();
        let manifest = Verified::of_within(manifest, target.space);
        put_blob(&*self.store, manifest).await.map(Some)
    }

    /// Stores the manifest of all blobs below these directories. The directories must be present;
    /// the presence of the files is not checked.
    pub(crate) async fn list(
        &self,
        space: Keyspace,
        directories: Vec<Digest>,
    ) -> Result<Digest, ClosureError> {
        let _permit = self.permits.acquire().await;
        let roots = Roots {
            blobs: Vec::new(),
            directories,
        };
        let nothing = Target::Blob(Digest::EMPTY.within(space));
        let (closure, _) = self.walk(nothing, &roots, Absent::Rejected).await?;
        let manifest = manifest::encode(space, closure).into();
        Ok(put_blob(&*self.store, Verified::of_within(manifest, space)).await?)
    }

    /// Returns `true` if a closure was not stored because the store is full: either its manifest
    /// was rejected, or an upload of its target would be.
    pub(crate) async fn is_out_of_space(&self, error: &ClosureError) -> bool {
        match error {
            ClosureError::Store(error) => matches!(error, Error::Exhausted(_)),
            // Probe by beginning an upload and dropping it, which leaves nothing behind.
            ClosureError::TargetAbsent(digest) => {
                let mut probe = self.store.put(*digest).await.map(drop);
                // A chunked upload reserves no space when it begins.
                if probe.is_ok() && digest.size > SMALL_BLOB_BYTES {
                    probe = self.store.check_writable(digest.space).await;
                }
                matches!(probe, Err(Error::Exhausted(_)))
            }
            ClosureError::NotADirectory(_) | ClosureError::Purged(_) => false,
        }
    }

    /// Returns the artifact parts that each of the target's references belongs to. The result is
    /// empty if the target is not an artifact or cannot be read now.
    async fn artifact_parts(&self, target: Target) -> HashMap<Digest, ArtifactParts> {
        match target {
            Target::Blob(digest) if digest.size <= SMALL_BLOB_BYTES => {
                let read = match self.message.clone() {
                    None => directories::read_whole(&*self.store, digest).await,
                    known => Ok(known),
                };
                let bytes = read.ok().flatten().unwrap_or_default();
                Format::Artifact.references(&bytes, digest.space).parts()
            }
            _ => HashMap::new(),
        }
    }

    /// Returns the blobs of a push's closure that are present, and their manifest if it is stored
    /// already. Repeats the walk if a present directory could not be read, since nothing below it
    /// would be checked or retained.
    ///
    /// Nearly always, all blobs are present that the walk has not found absent. Their manifest is
    /// stored while they are looked up, which saves a round trip between nodes. If that guess was
    /// wrong, no ref names the manifest, and it is evicted like any unused blob.
    async fn walk_present(
        &self,
        target: Target,
        roots: &Roots,
        lease: Lease,
    ) -> Result<(Closure, Option<Digest>), ClosureError> {
        let mut walks = 1;
        loop {
            let (closure, unread) = self.walk(target, roots, self.absent).await?;
            let mut expected = closure.clone();
            expected.retain(|(digest, _)| !unread.contains_key(digest));
            let count = expected.len();
            let (present, guess) = tokio::join!(
                biased;
                self.present(target.digest(), closure, lease),
                self.put_manifest(target.digest(), expected),
            );
            let present = present?;
            let mut found = present.iter().filter_map(|(digest, _)| unread.get(digest));
            match found.clone().flatten().next() {
                None if present.len() == count && found.next().is_none() => {
                    return Ok((present, guess?));
                }
                None => return Ok((present, None)),
                Some(error) if walks == MAX_WALKS => return Err(error.clone().into()),
                Some(_) => walks += 1,
            }
        }
    }

    async fn walk(
        &self,
        target: Target,
        roots: &Roots,
        absent: Absent,
    ) -> Result<(Closure, Unread), ClosureError> {
        let parts = self.artifact_parts(target).await;
        let parts = |digest| parts.get(digest).copied().unwrap_or(ArtifactParts::OTHER);
        let mut walk = ClosureWalk::new(self.limits);
        match target {
            Target::Blob(digest) => walk.add_blob(digest, ArtifactParts::OTHER)?,
            Target::Directory(digest) => walk.add_directory(digest, ArtifactParts::OTHER)?,
        };
        for digest in &roots.blobs {
            walk.add_blob(*digest, parts(digest))?;
        }
        for digest in &roots.directories {
            walk.add_directory(*digest, parts(digest))?;
        }
        let mut unread = Unread::new();
        loop {
            let level = walk.level()?;
            if level.is_empty() {
                return Ok((walk.finish(), unread));
            }
            let mut rest = &level[..];
            while !rest.is_empty() {
                let batch = BatchLimits::STORE.first(rest);
                rest = &rest[batch.len()..];
                // The walk has checked the size against the same limit, so this wait cannot last
                // forever.
                let _memory = match batch {
                    [one] if one.size > directories::READ_BATCH_BYTES => {
                        Some(self.large_kib.acquire_many(kib(one.size)).await)
                    }
                    _ => None,
                };
                let found = directories::read_batch(&*self.store, batch).await;
                for (digest, read) in batch.iter().zip(found) {
                    let bytes = match read {
                        Ok(Some(bytes)) => bytes,
                        Ok(None) if absent == Absent::Rejected => {
                            self.check_not_purged(&[*digest])?;
                            return Err(ClosureError::TargetAbsent(*digest));
                        }
                        Ok(None) => {
                            unread.insert(*digest, None);
                            continue;
                        }
                        // The directory's presence cannot be determined now. Clients list
                        // directories that they never uploaded, and a node that is down must not
                        // stop their pushes.
                        Err(error)
                            if is_indeterminate(&error)
                                && absent == Absent::Skipped
                                && *digest != target.digest() =>
                        {
                            unread.insert(*digest, Some(error));
                            continue;
                        }
                        Err(error) => return Err(error.into()),
                    };
                    let taken;
                    (walk, taken) = take(walk, *digest, bytes).await?;
                    let must_be_read =
                        target == Target::Directory(*digest) || absent == Absent::Rejected;
                    if taken == Taken::Opaque && must_be_read {
                        return Err(ClosureError::NotADirectory(*digest));
                    }
                }
            }
        }
    }

    /// Returns the blobs of a closure that are present, and renews their leases. Fails if the
    /// presence of the target cannot be determined.
    async fn present(
        &self,
        target: Digest,
        mut closure: Closure,
        lease: Lease,
    ) -> Result<Closure, ClosureError> {
        let digests: Vec<_> = closure.iter().map(|(digest, _)| *digest).collect();
        self.check_not_purged(&digests)?;
        let missing = missing(&*self.store, &digests, lease).await?;
        let unconfirmed: Vec<_> = missing.into_iter().map(|index| digests[index]).collect();
        let absent =
            read_repair::find_absent(&*self.store, |digest| digest == target, unconfirmed).await?;
        if let Some(chunked) = &self.chunked {
            let absent: Vec<_> = absent.iter().copied().collect();
            // An error means that nodes are down, which must not stop pushes.
            if let Ok(Some(chunk)) = chunked.purged_chunk_of(&absent).await {
                return Err(ClosureError::Purged(chunk));
            }
        }
        if let (Absent::Rejected, Some(blob)) = (self.absent, absent.iter().next()) {
            return Err(ClosureError::TargetAbsent(*blob));
        }
        closure.retain(|(digest, _)| !absent.contains(digest));
        Ok(closure)
    }

    fn check_not_purged(&self, digests: &[Digest]) -> Result<(), ClosureError> {
        let purged = self.settings.with_blob_purges(|purges| {
            if purges.is_empty() {
                None
            } else {
                digests.iter().find(|digest| purges.contains(&digest.hash))
            }
        });
        purged.map_or(Ok(()), |digest| Err(ClosureError::Purged(*digest)))
    }
}

/// Passes a message to a walk for parsing. A large message is parsed on a blocking thread, since
/// that can take seconds.
async fn take(
    mut walk: ClosureWalk,
    digest: Digest,
    bytes: Bytes,
) -> Result<(ClosureWalk, Taken), Error> {
    let take = move || {
        let taken = walk.take(digest, &bytes)?;
        Ok((walk, taken))
    };
    if digest.size <= directories::READ_BATCH_BYTES {
        return take();
    }
    let panicked = |_| Error::Internal("the thread that parsed a directory panicked".into());
    spawn_blocking(take).await.map_err(panicked)?
}

fn kib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX)
}

/// Returns `true` if a read failed only because too few nodes responded.
pub(super) fn is_indeterminate(error: &Error) -> bool {
    matches!(error, Error::NoQuorum(_) | Error::Unreachable { .. })
}

/// Runs FindMissing for any number of digests, in batches of limited size. Returns the indices of
/// the missing digests.
pub(crate) async fn missing(
    store: &dyn BlobStore,
    digests: &[Digest],
    lease: Lease,
) -> Result<Vec<usize>, Error> {
    let mut all = Vec::new();
    for (number, batch) in digests.chunks(LOOKUP_BATCH_SIZE).enumerate() {
        let missing = store.find_missing(batch, lease).await?;
        let indices = missing.into_iter().map(|index| index as usize);
        all.extend(indices.map(|index| number * LOOKUP_BATCH_SIZE + index));
    }
    Ok(all)
}
