//! Files of other cache servers: blobs by their paths, and refs.
//!
//! ```text
//! cas/objects/XX/REST       buildbox-casd, BuildStream and its servers; REST without XX
//! cas/refs/heads/REF        BuildStream 1 and its server: a Digest
//! cas.v2/XX/HASH-SIZE-ID    bazel-remote: Zstandard
//! cas.v2/XX/HASH-ID.v1      bazel-remote, uncompressed; also HASH-SIZE-ID.v1
//! cas/XX/HASH               bazel-remote 1, and other servers that speak HTTP
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use weir_cluster::Digest;

/// Folders with something else: results of actions, which are named like blobs.
const OTHERS: [&str; 5] = ["ac", "ac.v2", "raw", "raw.v2", "tmp"];

/// Something to import.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ImportItem {
    Blob(BlobFile),
    /// A ref of BuildStream 1, with the file of its digest.
    Ref {
        name: String,
        file: PathBuf,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlobFile {
    pub(super) path: PathBuf,
    pub(super) digest: Digest,
    pub(super) is_compressed: bool,
}

/// Everything below a folder, one after the other.
pub(super) struct Walk {
    root: PathBuf,
    folders: Vec<PathBuf>,
    files: Vec<PathBuf>,
}

impl Walk {
    pub(super) fn below(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            folders: vec![root.to_owned()],
            files: Vec::new(),
        }
    }

    /// Folders of refs are named after projects and elements, which may be called anything.
    fn is_wanted(&self, folder: &Path) -> bool {
        let below = folder.strip_prefix(&self.root).unwrap_or(folder);
        ref_name(below).is_some() || !is_other(folder)
    }

    fn enter(&mut self, folder: &Path) -> io::Result<()> {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_file() {
                self.files.push(entry.path());
            } else if kind.is_dir() && self.is_wanted(&entry.path()) {
                self.folders.push(entry.path());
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
                let below = file.strip_prefix(&self.root).unwrap_or(&file);
                let found = match ref_name(below) {
                    Some(name) => Some(Ok(ImportItem::Ref { name, file })),
                    None => blob(&file)
                        .transpose()
                        .map(|blob| blob.map(ImportItem::Blob)),
                };
                if found.is_some() {
                    return found;
                }
            }
            let folder = self.folders.pop()?;
            if let Err(error) = self.enter(&folder) {
                return Some(Err(error));
            }
        }
    }
}

/// `true` for a folder without blobs. Among those that are named by two digits of a hash is
/// `ac`, too.
fn is_other(folder: &Path) -> bool {
    let is_by_hash = folder.parent().is_some_and(|parent| {
        let by_hash = ["objects", "cas", "cas.v2"];
        by_hash.iter().any(|name| parent.ends_with(name))
    });
    let is = |name: &&str| folder.ends_with(name) && !(is_by_hash && *name == "ac");
    OTHERS.iter().any(is)
}

/// The ref that a file is for, by its path below the root.
fn ref_name(path: &Path) -> Option<String> {
    let path = path.to_str()?;
    let (before, name) = path.split_once("refs/heads/")?;
    (before.is_empty() || before.ends_with('/')).then(|| name.to_owned())
}

/// The blob in a file; none if it is none. A file that has gone meanwhile is none, too.
fn blob(path: &Path) -> io::Result<Option<BlobFile>> {
    let name = |path: &Path| Some(path.file_name()?.to_str()?.to_owned());
    let (Some(file), Some(folder)) = (name(path), path.parent().and_then(name)) else {
        return Ok(None);
    };
    let (file, is_plain) = match file.strip_suffix(".v1") {
        Some(file) => (file, true),
        None => (&*file, false),
    };
    let words: Vec<&str> = file.split('-').collect();
    let (hash, size, is_compressed) = match words[..] {
        // Without the two digits that are the name of the folder.
        [rest] if rest.len() == 62 => (folder + rest, None, false),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_each_server_are_known_by_their_paths() {
        let dir = tempfile::tempdir().unwrap();
        let digest = Digest::of(b"a blob");
        let hash = digest.hash_hex();
        let (two, rest) = hash.split_at(2);
        let blobs = [
            (format!("casd/cas/objects/{two}/{rest}"), false),
            (format!("bazel/cas.v2/{two}/{hash}-6-x7Y"), true),
            (format!("bazel/cas.v2/{two}/{hash}-6-x7Y.v1"), false),
            (format!("bazel/cas.v2/{two}/{hash}-556677.v1"), false),
            (format!("old/cas/{two}/{hash}"), false),
        ];
        for folder in ["cas/objects/ac", "cas.v2/ac", "ac/ac"] {
            assert_eq!(is_other(Path::new(folder)), folder == "ac/ac", "{folder}");
        }
        let others = [
            format!("bazel/ac.v2/{two}/{hash}-x7Y"),
            format!("casd/cas/tmp/{hash}"),
            "casd/cas/objects/README".into(),
            format!("casd/cas/objects/{two}/{rest}.part"),
        ];
        let heads = "bst/cas/refs/heads/project/app/0a1b";
        let files = blobs.iter().map(|(path, _)| &**path);
        let files = files
            .chain(others.iter().map(|path| &**path))
            .chain([heads]);
        for path in files {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, b"a blob").unwrap();
        }
        let mut found: Vec<_> = Walk::below(dir.path()).map(Result::unwrap).collect();
        for (path, is_compressed) in blobs {
            let expected = ImportItem::Blob(BlobFile {
                path: dir.path().join(path),
                digest,
                is_compressed,
            });
            let at = found.iter().position(|found| *found == expected);
            found.swap_remove(at.unwrap_or_else(|| panic!("{expected:?} is not in {found:?}")));
        }
        let expected = ImportItem::Ref {
            name: "project/app/0a1b".into(),
            file: dir.path().join(heads),
        };
        assert_eq!(found, [expected]);
    }

    #[test]
    fn projects_and_elements_may_have_any_name() {
        let dir = tempfile::tempdir().unwrap();
        for name in OTHERS {
            let element = dir.path().join("cas/refs/heads").join(name).join(name);
            fs::create_dir_all(&element).unwrap();
            fs::write(element.join("0a1b"), b"a digest").unwrap();
        }
        assert_eq!(Walk::below(dir.path()).count(), OTHERS.len());
    }
}
