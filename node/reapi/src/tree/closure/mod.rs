//! Computes the closure of a ref by walking all directories reachable from its digests. This module
//! does no I/O.
//!
//! The walk proceeds level by level. [`ClosureWalk::level`] returns the Directory messages to read
//! next, [`ClosureWalk::take`] accepts the bytes of each one that is present, and
//! [`ClosureWalk::finish`] returns all digests. Each digest is visited once, so the walk ends even
//! if directories repeat or forged bytes form a cycle. A digest belongs to every artifact part from
//! which it is reachable.
//!
//! A directory digest may refer to a Directory or a Tree, because clients put both in the same
//! field. See [`parse`] for how they are distinguished.

use std::collections::HashMap;

use indexmap::IndexMap;
use weir_core::{Digest, Error};
use weir_metadata::refs::manifest::ArtifactParts;

use super::parse;

/// The limits of one closure walk; see `ApiConfig`.
#[derive(Clone, Copy, Debug)]
pub struct ClosureLimits {
    pub digests: usize,
    pub directory_bytes: u64,
    pub depth: usize,
}

/// The state of a walk that collects the closure of a ref.
pub struct ClosureWalk {
    limits: ClosureLimits,
    /// All digests found so far, each with the artifact parts that it was added for.
    closure: IndexMap<Digest, ArtifactParts>,
    /// The digests that were referenced as directories, each with the indices in `closure` of its
    /// children.
    directories: HashMap<Digest, Vec<u32>>,
    next: Vec<Digest>,
    directory_bytes: u64,
    depth: usize,
}

/// The type of a blob that was referenced as a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Taken {
    /// The blob is a Directory or Tree, and its digests were added to the walk.
    Walked,
    /// The blob is neither a Directory nor a Tree, and is treated as a leaf.
    Opaque,
}

impl ClosureWalk {
    pub fn new(limits: ClosureLimits) -> Self {
        Self {
            limits,
            closure: IndexMap::new(),
            directories: HashMap::new(),
            next: Vec::new(),
            directory_bytes: 0,
            depth: 0,
        }
    }

    /// Adds a leaf blob. Returns its index in the closure, or `None` for the empty blob.
    pub fn add_blob(&mut self, digest: Digest, parts: ArtifactParts) -> Result<Option<u32>, Error> {
        if digest.is_empty_blob() {
            return Ok(None);
        }
        let entry = self.closure.entry(digest);
        let index = entry.index() as u32;
        *entry.or_default() |= parts;
        if self.closure.len() > self.limits.digests {
            return Err(Error::Invalid(format!(
                "the closure has more than {} blobs (api.closure_digests)",
                self.limits.digests
            )));
        }
        Ok(Some(index))
    }

    /// Like [`Self::add_blob`], but also queues the digest to be read as a directory.
    pub fn add_directory(
        &mut self,
        digest: Digest,
        parts: ArtifactParts,
    ) -> Result<Option<u32>, Error> {
        let index = self.add_blob(digest, parts)?;
        if index.is_none() || self.directories.contains_key(&digest) {
            return Ok(index);
        }
        self.directories.insert(digest, Vec::new());
        self.directory_bytes = self.directory_bytes.saturating_add(digest.size);
        if self.directory_bytes > self.limits.directory_bytes {
            return Err(Error::Invalid(format!(
                "the closure has more than {} bytes of directories (api.closure_directory_bytes)",
                self.limits.directory_bytes
            )));
        }
        self.next.push(digest);
        Ok(index)
    }

    /// Returns the directories to read next, or an empty list when the walk is complete. Pass the
    /// bytes of each one that is present to [`Self::take`].
    pub fn level(&mut self) -> Result<Vec<Digest>, Error> {
        let level = std::mem::take(&mut self.next);
        if !level.is_empty() {
            self.depth += 1;
        }
        if self.depth > self.limits.depth {
            return Err(Error::Invalid(format!(
                "directories are nested more than {} deep (api.closure_depth)",
                self.limits.depth
            )));
        }
        Ok(level)
    }

    /// Parses a directory of the current level, and adds the digests that it contains.
    pub fn take(&mut self, directory: Digest, bytes: &[u8]) -> Result<Taken, Error> {
        let Some(named) = parse(bytes) else {
            return Ok(Taken::Opaque);
        };
        let mut indices = Vec::with_capacity(named.blobs.len() + named.directories.len());
        let space = directory.space;
        for digest in named.blobs {
            indices.extend(self.add_blob(digest.within(space), ArtifactParts::empty())?);
        }
        for digest in named.directories {
            indices.extend(self.add_directory(digest.within(space), ArtifactParts::empty())?);
        }
        self.directories.insert(directory, indices);
        Ok(Taken::Walked)
    }

    /// Returns all digests of the closure with their parts, in no particular order. This includes
    /// the roots and missing blobs, but not the empty blob.
    pub fn finish(mut self) -> Vec<(Digest, ArtifactParts)> {
        let mut open: Vec<Digest> = self.directories.keys().copied().collect();
        // A directory is processed again whenever it gains another part.
        while let Some(directory) = open.pop() {
            let parts = self.closure.get(&directory).copied().unwrap_or_default();
            for index in &self.directories[&directory] {
                let below = self.closure.get_index_mut(*index as usize);
                if let Some((digest, known)) = below.filter(|(_, known)| !known.contains(parts)) {
                    *known |= parts;
                    open.extend(self.directories.contains_key(digest).then_some(*digest));
                }
            }
        }
        self.closure.into_iter().collect()
    }
}

#[cfg(test)]
mod tests;
