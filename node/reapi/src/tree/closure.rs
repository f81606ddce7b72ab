//! Closure of a ref: the walk from its digests through all directories. No IO.
//!
//! The walk goes level by level. [`ClosureWalk::level`] returns the Directory messages
//! to read next, [`ClosureWalk::take`] takes the bytes of each that is present, and
//! [`ClosureWalk::finish`] returns all digests. Each digest is visited once, so the walk
//! ends even if directories repeat, or if forged bytes form a cycle. A digest is in every
//! part of the artifact from which a directory leads to it.
//!
//! A digest that came as a directory may be that of a Directory or of a Tree:
//! clients use both in the same field. See [`parse`] for how they are told apart.

use std::collections::HashMap;

use indexmap::IndexMap;
use weir_core::{Digest, Error};
use weir_state::refs::manifest::ArtifactParts;

use super::parse;

/// Limits of one walk; see `ApiConfig`.
#[derive(Clone, Copy, Debug)]
pub struct ClosureLimits {
    pub digests: usize,
    pub directory_bytes: u64,
    pub depth: usize,
}

/// The state of one walk.
pub struct ClosureWalk {
    limits: ClosureLimits,
    /// The digests, each with the parts that it was added for.
    closure: IndexMap<Digest, ArtifactParts>,
    /// Those that were referenced as directories, with the places in `closure` of the
    /// digests in them.
    directories: HashMap<Digest, Vec<u32>>,
    next: Vec<Digest>,
    directory_bytes: u64,
    depth: usize,
}

/// The type of a blob that was referenced as a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Taken {
    /// A Directory or Tree; its digests were added.
    Walked,
    /// Something else; it is a leaf.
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

    /// Adds a leaf. Returns its place in the closure; none for the empty blob.
    pub fn add_blob(&mut self, digest: Digest, parts: ArtifactParts) -> Result<Option<u32>, Error> {
        if digest.is_empty_blob() {
            return Ok(None);
        }
        let entry = self.closure.entry(digest);
        let place = entry.index() as u32;
        *entry.or_default() |= parts;
        if self.closure.len() > self.limits.digests {
            return Err(Error::Invalid(format!(
                "the closure has more than {} blobs (api.closure_digests)",
                self.limits.digests
            )));
        }
        Ok(Some(place))
    }

    /// Adds a digest to walk into, as [`Self::add_blob`].
    pub fn add_directory(
        &mut self,
        digest: Digest,
        parts: ArtifactParts,
    ) -> Result<Option<u32>, Error> {
        let place = self.add_blob(digest, parts)?;
        if place.is_none() || self.directories.contains_key(&digest) {
            return Ok(place);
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
        Ok(place)
    }

    /// The directories to read next; none when the walk is over. Hand the bytes of each
    /// to [`Self::take`], unless it is absent.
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

    /// Adds the digests in a directory of the current level.
    pub fn take(&mut self, directory: Digest, bytes: &[u8]) -> Result<Taken, Error> {
        let Some(named) = parse(bytes) else {
            return Ok(Taken::Opaque);
        };
        let mut places = Vec::with_capacity(named.blobs.len() + named.directories.len());
        let space = directory.space;
        for digest in named.blobs {
            places.extend(self.add_blob(digest.within(space), ArtifactParts::empty())?);
        }
        for digest in named.directories {
            places.extend(self.add_directory(digest.within(space), ArtifactParts::empty())?);
        }
        self.directories.insert(directory, places);
        Ok(Taken::Walked)
    }

    /// All digests of the closure with their parts, roots and absent blobs included,
    /// without the empty blob. In no order.
    pub fn finish(mut self) -> Vec<(Digest, ArtifactParts)> {
        let mut open: Vec<Digest> = self.directories.keys().copied().collect();
        // A directory is open again when it turns out to be in another part.
        while let Some(directory) = open.pop() {
            let parts = self.closure.get(&directory).copied().unwrap_or_default();
            for place in &self.directories[&directory] {
                let below = self.closure.get_index_mut(*place as usize);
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
#[path = "closure_tests.rs"]
mod tests;
