//! Byte-for-byte comparison of two directory trees.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};

/// The maximum number of differences that an error lists. More would only obscure the first.
const MAX_LISTED: usize = 8;

/// An entry of a tree.
#[derive(Clone, PartialEq, Eq)]
pub enum Entry {
    Directory,
    /// A file's content and executable bit.
    File {
        bytes: Vec<u8>,
        executable: bool,
    },
    /// A symbolic link and its target.
    Link(PathBuf),
}

/// Everything below a directory, by relative path.
pub type Tree = BTreeMap<PathBuf, Entry>;

/// Reads a whole tree. Links are not followed.
pub fn read(root: &Path) -> Result<Tree> {
    let mut tree = Tree::new();
    let mut left = vec![root.to_owned()];
    while let Some(dir) = left.pop() {
        let entries = fs::read_dir(&dir).with_context(|| format!("reading {}", dir.display()))?;
        for entry in entries {
            let path = entry?.path();
            let data = fs::symlink_metadata(&path)?;
            let found = if data.is_dir() {
                left.push(path.clone());
                Entry::Directory
            } else if data.is_symlink() {
                Entry::Link(fs::read_link(&path)?)
            } else {
                let executable = data.permissions().mode() & 0o111 != 0;
                Entry::File {
                    bytes: fs::read(&path)?,
                    executable,
                }
            };
            tree.insert(path.strip_prefix(root)?.to_owned(), found);
        }
    }
    Ok(tree)
}

/// Fails with a list of the differences unless two trees are equal. It also fails if both are
/// empty, because then nothing was compared.
pub fn same(left: &Tree, right: &Tree) -> Result<()> {
    if left.is_empty() && right.is_empty() {
        bail!("both trees are empty");
    }
    let differ: Vec<&PathBuf> = left
        .keys()
        .chain(right.keys().filter(|path| !left.contains_key(*path)))
        .filter(|path| left.get(*path) != right.get(*path))
        .collect();
    if !differ.is_empty() {
        bail!(
            "{} paths differ: {:?}",
            differ.len(),
            differ.iter().take(MAX_LISTED).collect::<Vec<_>>()
        );
    }
    Ok(())
}
