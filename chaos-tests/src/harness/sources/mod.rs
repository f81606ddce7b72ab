//! Reads the source files of a checkout, without build output, and writes modified copies.

pub mod edit;

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, Result};

/// File contents, by path relative to the root of the checkout.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The directories at the top of a checkout that contain no sources.
const SKIPPED_DIRECTORIES: &[&str] = &[".git", "target"];

/// The file that marks a cache directory. Cargo puts it into its target directory, which may have
/// any name.
const CACHE_TAG: &str = "CACHEDIR.TAG";

/// Reads the files of the checkout at `root`.
///
/// This does not use Git, which rejects a checkout that belongs to another user, as is common in
/// containers.
pub fn read(root: &Path) -> Result<Files> {
    let mut files = Files::new();
    read_directory(root, "", &mut files)?;
    Ok(files)
}

/// Makes the directory `copy` contain exactly these files. Unchanged files are not rewritten, so
/// that cargo compiles only what has changed.
pub fn write(copy: &Path, files: Files) -> Result<()> {
    fs::create_dir_all(copy)?;
    let existing = read(copy)?;
    for path in existing.keys().filter(|path| !files.contains_key(*path)) {
        fs::remove_file(copy.join(path))?;
    }
    for (path, wanted) in files {
        if existing.get(&path) == Some(&wanted) {
            continue;
        }
        let path = copy.join(path);
        fs::create_dir_all(path.parent().context("the file has no parent directory")?)?;
        fs::write(path, wanted)?;
    }
    Ok(())
}

fn read_directory(directory: &Path, prefix: &str, files: &mut Files) -> Result<()> {
    if directory.join(CACHE_TAG).exists() {
        return Ok(());
    }
    let entries =
        fs::read_dir(directory).with_context(|| format!("reading {}", directory.display()))?;
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();
        let key = format!("{prefix}{name}");
        if SKIPPED_DIRECTORIES.contains(&key.as_str()) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            read_directory(&path, &format!("{key}/"), files)?;
        } else if path.is_file() {
            files.insert(key, fs::read(path)?);
        }
    }
    Ok(())
}
