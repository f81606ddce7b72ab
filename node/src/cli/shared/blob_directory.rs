//! Blobs as files, in the layout that buildbox-casd, BuildStream and `weir ref export` share. Also
//! computes the closure of a ref from these files.

use std::{
    collections::{BTreeMap, HashSet},
    fs::{self, File},
    io::{self, BufRead, BufReader},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context;
use weir_archive::backup_format::BackupRef;
use weir_core::{Digest, blob::SMALL_BLOB_BYTES, types::hasher::Hasher};
use weir_listener::config::{ApiConfig, MAX_CLOSURE_DIGESTS};
use weir_metadata::refs::{
    RefKind,
    closure::{self, Unreadable},
    manifest::ArtifactParts,
};
use weir_reapi::{
    artifact::{self, Format},
    tree::closure::{ClosureLimits, ClosureWalk},
};

use super::terminal::note;

/// A directory with the file `XX/REST` for each blob. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BlobDirectory(Arc<Path>);

/// A ref that is stored in files, outside a cluster.
#[derive(Clone)]
pub(crate) struct SavedRef {
    pub(crate) kind: RefKind,
    pub(crate) uri: String,
    pub(crate) target: Digest,
    /// The file of the target blob, if it is not in the blob directory.
    pub(crate) target_file: Option<PathBuf>,
    pub(crate) manifest: Option<Digest>,
    /// Parts that retention has trimmed.
    pub(crate) without: ArtifactParts,
}

/// The blobs of a ref. If the file of a manifest or directory is missing or damaged, that blob is
/// listed, but the blobs below it are unknown.
#[derive(Default)]
pub(crate) struct Closure {
    /// The blobs that a pull needs, the blobs in the manifest, and the manifest itself. Sorted.
    pub(crate) needed: Vec<Digest>,
    /// The blobs that are only in optional parts.
    pub(crate) optional: Vec<Digest>,
    /// The references that a push has to name, so that the cluster finds the whole closure.
    pub(crate) blobs: Vec<Digest>,
    pub(crate) directories: Vec<Digest>,
    /// A manifest, target or needed directory whose file is missing or damaged.
    pub(crate) unreadable: Option<Digest>,
}

impl SavedRef {
    pub(crate) fn new(kind: RefKind, uri: String, target: Digest) -> Self {
        Self {
            kind,
            uri,
            target,
            target_file: None,
            manifest: None,
            without: ArtifactParts::empty(),
        }
    }

    pub(crate) fn exported(listed: &BackupRef) -> anyhow::Result<Self> {
        let parse = |key: &str| {
            let digest = Digest::parse_key(key)?;
            digest.with_context(|| format!("{key:?} names no blob"))
        };
        let kind = match &*listed.kind {
            "blob" => RefKind::Blob,
            "directory" => RefKind::Directory,
            _ => RefKind::BuildStream1,
        };
        let manifest = (!listed.manifest.is_empty()).then(|| parse(&listed.manifest));
        let without = listed.without.iter();
        Ok(Self {
            manifest: manifest.transpose()?,
            without: without
                .filter_map(|name| ArtifactParts::of_name(name))
                .collect(),
            ..Self::new(kind, listed.uri.clone(), parse(&listed.blob)?)
        })
    }
}

impl BlobDirectory {
    /// Returns the blob directory inside an export, or inside the cache of buildbox-casd or
    /// BuildStream 2.
    pub(crate) fn of_cache(dir: &Path) -> Self {
        Self::of_store(&dir.join("cas"))
    }

    pub(crate) fn of_store(cas: &Path) -> Self {
        Self(cas.join("objects").into())
    }

    pub(crate) fn path(&self, blob: &Digest) -> PathBuf {
        let hash = blob.hash_hex();
        let (two, rest) = hash.split_at(2);
        self.0.join(two).join(rest)
    }

    /// Returns `true` if the file of a blob exists and matches its digest.
    pub(crate) fn is_intact(&self, blob: &Digest) -> anyhow::Result<bool> {
        let path = self.path(blob);
        if !has_size(&path, blob)? {
            return Ok(false);
        }
        let hash = || {
            let mut file = BufReader::with_capacity(64 << 10, File::open(&path)?);
            let mut sum = Hasher::new(blob.space.function);
            while let bytes @ [_, ..] = file.fill_buf()? {
                let len = bytes.len();
                sum.update(bytes);
                file.consume(len);
            }
            io::Result::Ok(sum.finish())
        };
        Ok(hash().with_context(|| path.display().to_string())? == blob.hash)
    }

    /// Computes the closure of a ref. Reads its manifest, its directories, and its target if that
    /// can reference other blobs.
    pub(crate) fn closure(&self, saved: &SavedRef) -> anyhow::Result<Closure> {
        let mut closure = Closure::default();
        let mut walk = self.begin_walk(saved, &mut closure)?;
        let mut unread = HashSet::new();
        while let level @ [_, ..] = &*walk.level()? {
            for directory in level {
                match read(&self.path(directory), directory)? {
                    Some(bytes) => drop(walk.take(*directory, &bytes)?),
                    None => drop(unread.insert(*directory)),
                }
            }
        }
        let mut listed = HashSet::new();
        if let Some(blob) = saved.manifest {
            closure.needed.push(blob);
            let bytes = read(&self.path(&blob), &blob)?;
            match closure::listed(blob, bytes.as_deref(), !saved.without) {
                Ok(blobs) => listed.extend(closure::digests(blobs)),
                Err(Unreadable::Missing(_)) => closure.unreadable = Some(blob),
                Err(Unreadable::Corrupt { cause, .. }) => return Err((*cause).into()),
            }
        }
        for (blob, parts) in walk.finish() {
            let is_listed = listed.remove(&blob);
            if is_listed || parts.intersects(!(artifact::OPTIONAL | saved.without)) {
                closure.needed.push(blob);
                closure.unreadable = closure.unreadable.or(unread.take(&blob));
            } else {
                closure.optional.push(blob);
            }
        }
        closure.needed.extend(listed.iter().chain([&saved.target]));
        closure.needed.sort_unstable();
        closure.needed.dedup();
        closure.blobs.extend(listed);
        Ok(closure)
    }

    /// Starts the closure walk with the target and, if that is a BuildStream record, with the blobs
    /// and trees that it references.
    fn begin_walk(&self, saved: &SavedRef, closure: &mut Closure) -> anyhow::Result<ClosureWalk> {
        let target = saved.target;
        let config = ApiConfig::default();
        let mut walk = ClosureWalk::new(ClosureLimits {
            digests: MAX_CLOSURE_DIGESTS,
            directory_bytes: config.closure_directory_bytes,
            depth: config.closure_depth,
        });
        if saved.kind != RefKind::Blob {
            walk.add_directory(target, ArtifactParts::OTHER)?;
            return Ok(walk);
        }
        walk.add_blob(target, ArtifactParts::OTHER)?;
        let format = Format::of(saved.kind, &saved.uri);
        let Some(format) = format.filter(|_| target.size <= SMALL_BLOB_BYTES) else {
            return Ok(walk);
        };
        let path = saved.target_file.clone();
        let Some(bytes) = read(&path.unwrap_or_else(|| self.path(&target)), &target)? else {
            closure.unreadable = Some(target);
            return Ok(walk);
        };
        let named = format.references(&bytes, target.space);
        for (blob, parts) in named.blobs {
            walk.add_blob(blob, parts)?;
            closure.blobs.push(blob);
        }
        for (tree, parts) in named.trees {
            walk.add_directory(tree, parts)?;
            closure.directories.push(tree);
        }
        Ok(walk)
    }
}

/// Reads a blob. Returns `None` if its file is missing or damaged.
fn read(path: &Path, blob: &Digest) -> anyhow::Result<Option<Vec<u8>>> {
    if !has_size(path, blob)? {
        return Ok(None);
    }
    let bytes = fs::read(path).with_context(|| path.display().to_string())?;
    Ok((blob.space.function.hash(&bytes) == blob.hash).then_some(bytes))
}

fn has_size(path: &Path, blob: &Digest) -> anyhow::Result<bool> {
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        file => Ok(file.with_context(|| path.display().to_string())?.len() == blob.size),
    }
}

pub(crate) const REFS: &str = "refs.jsonl";

/// Reads the refs of an exported directory, indexed by key.
pub(crate) fn read_refs(dir: &Path) -> anyhow::Result<BTreeMap<String, BackupRef>> {
    let list = match fs::read(dir.join(REFS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        list => list?,
    };
    let mut refs = BTreeMap::new();
    for line in list.split_inclusive(|byte| *byte == b'\n') {
        if !line.ends_with(b"\n") {
            note(&format!("the last line of {REFS} is truncated"));
            break;
        }
        let found: BackupRef = serde_json::from_slice(line)?;
        refs.insert(name_of(&found), found);
    }
    Ok(refs)
}

pub(crate) fn name_of(found: &BackupRef) -> String {
    let words = [&found.kind, &found.instance, &found.uri];
    let qualifiers = found.qualifiers.iter();
    let words: Vec<_> = words.into_iter().chain(qualifiers).cloned().collect();
    words.join("\n")
}
