//! Recognizes the blob and ref files of other cache servers by their paths.
//!
//! ```text
//! cas/objects/XX/REST       buildbox-casd, BuildStream and its servers; REST without XX
//! cas/refs/heads/REF        BuildStream 1 and its server: a Digest
//! assets/objects/XX/REST    buildbox-casd: its response to a fetch, in an Any
//! artifacts/refs/NAME       BuildStream 2: an Artifact
//! elementsources/KEY        BuildStream 2: a Source, with all sources of an element
//! source_protos/KIND/KEY    BuildStream 2: a Source
//! cas.v2/XX/HASH-SIZE-ID    bazel-remote: Zstandard
//! cas.v2/XX/HASH-ID.v1      bazel-remote, uncompressed; also HASH-SIZE-ID.v1
//! cas/XX/HASH               bazel-remote 1, and other servers that speak HTTP
//! ```

#[cfg(test)]
mod tests;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use weir_core::Digest;

use crate::cli::shared::blob_directory::BlobDirectory;

/// Directories that are skipped. They hold other data, such as action results, in files that are
/// named like blobs.
const SKIPPED_DIRECTORIES: [&str; 5] = ["ac", "ac.v2", "raw", "raw.v2", "tmp"];

/// Directories of buildbox-casd and BuildStream that hold no blobs or refs, whatever their files
/// are called.
const SKIPPED_CASD_DIRECTORIES: [&str; 5] =
    ["actioncache", "build", "cas/staging", "logs", "sources"];

/// Directories of buildbox-casd and BuildStream that hold refs, with the format of each.
const CASD_REF_DIRECTORIES: [(&str, RefFormat); 4] = [
    ("assets/objects", RefFormat::Asset),
    ("artifacts/refs", RefFormat::Artifact),
    ("elementsources", RefFormat::ElementSources),
    ("source_protos", RefFormat::Source),
];

/// A file to import.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ImportItem {
    Blob(BlobFile),
    Ref(RefFile),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefFormat {
    BuildStream1,
    Asset,
    Artifact,
    ElementSources,
    Source,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct RefFile {
    pub(super) path: PathBuf,
    /// The path below the directory of refs.
    pub(super) name: String,
    pub(super) format: RefFormat,
    pub(super) objects: BlobDirectory,
}

/// A directory with a file for each ref.
#[derive(Clone)]
struct RefDirectory {
    path: PathBuf,
    format: RefFormat,
    objects: BlobDirectory,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlobFile {
    pub(super) path: PathBuf,
    pub(super) digest: Digest,
    pub(super) is_compressed: bool,
}

/// Iterator over all blob and ref files below a directory.
pub(super) struct Walk {
    /// Directories still to visit, each with the ref directory that contains it, if any.
    directories: Vec<(PathBuf, Option<RefDirectory>)>,
    /// The remaining files of the current directory. `refs` is the ref directory that contains
    /// them, if any.
    files: Vec<PathBuf>,
    refs: Option<RefDirectory>,
}

impl Walk {
    pub(super) fn below(root: &Path) -> Self {
        Self {
            directories: vec![(root.to_owned(), None)],
            files: Vec::new(),
            refs: None,
        }
    }

    fn enter(&mut self, directory: &Path) -> io::Result<()> {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let kind = entry.file_type()?;
            let path = entry.path();
            if kind.is_file() {
                self.files.push(path);
            } else if kind.is_dir() {
                let refs = self.refs.clone().or_else(|| RefDirectory::at(&path));
                // Refs are named after projects and elements, which may be called anything.
                if refs.is_some() || !is_skipped(&path) {
                    self.directories.push((path, refs));
                }
            }
        }
        Ok(())
    }
}

impl Iterator for Walk {
    type Item = io::Result<ImportItem>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            while let Some(file) = self.files.pop() {
                let found = match &self.refs {
                    Some(refs) => refs.file(file).map(ImportItem::Ref).map(Ok),
                    None => blob(&file)
                        .transpose()
                        .map(|blob| blob.map(ImportItem::Blob)),
                };
                if found.is_some() {
                    return found;
                }
            }
            let directory;
            (directory, self.refs) = self.directories.pop()?;
            if let Err(error) = self.enter(&directory) {
                return Some(Err(error));
            }
        }
    }
}

impl RefDirectory {
    fn at(path: &Path) -> Option<Self> {
        let of_casd = |(name, format): &(&str, RefFormat)| {
            Some((*format, BlobDirectory::of_cache(casd_above(path, name)?)))
        };
        let (format, objects) = match above(path, "refs/heads") {
            // This is a Git repository among the sources of BuildStream 1, not a ref directory.
            Some(store) if store.join("HEAD").exists() => return None,
            Some(store) => (RefFormat::BuildStream1, BlobDirectory::of_store(store)),
            None => CASD_REF_DIRECTORIES.iter().find_map(of_casd)?,
        };
        Some(Self {
            path: path.to_owned(),
            format,
            objects,
        })
    }

    /// Returns the ref in a file, or `None` for a temporary file. Ref files are named by a hash or
    /// a cache key.
    fn file(&self, path: PathBuf) -> Option<RefFile> {
        let name = path.strip_prefix(&self.path).ok()?.to_str()?.to_owned();
        let key = name.rsplit('/').next()?;
        let is_key = key.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_key || self.format == RefFormat::BuildStream1).then(|| RefFile {
            path,
            name,
            format: self.format,
            objects: self.objects.clone(),
        })
    }
}

/// If `path` ends with the relative path `name`, returns the directory before that suffix.
fn above<'a>(path: &'a Path, name: &str) -> Option<&'a Path> {
    let base = path.ancestors().nth(name.split('/').count());
    base.filter(|_| path.ends_with(name))
}

/// Like [`above`], but only if the result is a directory of buildbox-casd. BuildStream's cache is
/// one too.
fn casd_above<'a>(path: &'a Path, name: &str) -> Option<&'a Path> {
    above(path, name).filter(|base| base.join("cas").is_dir())
}

/// Returns `true` if a directory holds no blobs. `ac` is an exception where it stands for the first
/// two digits of a hash.
fn is_skipped(directory: &Path) -> bool {
    let is_by_hash = directory.parent().is_some_and(|parent| {
        let by_hash = ["objects", "cas", "cas.v2"];
        by_hash.iter().any(|name| parent.ends_with(name))
    });
    let is = |name: &&str| directory.ends_with(name) && !(is_by_hash && *name == "ac");
    let is_of_casd = |name: &&str| casd_above(directory, name).is_some();
    SKIPPED_DIRECTORIES.iter().any(is) || SKIPPED_CASD_DIRECTORIES.iter().any(is_of_casd)
}

/// Returns the blob that a file holds, judging by its path. Returns `None` for other files, and for
/// a file that has been deleted in the meantime.
fn blob(path: &Path) -> io::Result<Option<BlobFile>> {
    let name = |path: &Path| Some(path.file_name()?.to_str()?.to_owned());
    let (Some(file), Some(directory)) = (name(path), path.parent().and_then(name)) else {
        return Ok(None);
    };
    let (file, is_plain) = match file.strip_suffix(".v1") {
        Some(file) => (file, true),
        None => (&*file, false),
    };
    let words: Vec<&str> = file.split('-').collect();
    let (hash, size, is_compressed) = match words[..] {
        // The first two digits of the hash are the name of the directory.
        [rest] if rest.len() == 62 => (directory + rest, None, false),
        [hash] | [hash, _] => (hash.to_owned(), None, false),
        [hash, size, _] if !is_plain => (hash.to_owned(), Some(size), true),
        [hash, _, _] => (hash.to_owned(), None, false),
        _ => return Ok(None),
    };
    let size = match size {
        Some(size) => size.parse().ok(),
        None => match fs::metadata(path) {
            Ok(file) => i64::try_from(file.len()).ok(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        },
    };
    let digest = size.and_then(|size| Digest::parse(&hash, size).ok());
    Ok(digest.map(|digest| BlobFile {
        path: path.to_owned(),
        digest,
        is_compressed,
    }))
}
