//! Manifest: the closure of a ref as a blob, with the parts of the artifact that each
//! digest is in.
//!
//! ```text
//! version u8, packed keyspace [6]
//! for each digest, ascending and without repeats: hash [32], size u64, parts u8
//! ```

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use bitflags::bitflags;
use serde::{Deserialize, Serialize};
use weir_core::{Digest, Error, Keyspace, types::digest};

/// Format version of manifests. Version 2 added the keyspace and the artifact parts.
const VERSION: u8 = 2;
const HEADER: usize = 7;
const ENTRY: usize = digest::NAME_BYTES + 1;

bitflags! {
    /// A set of artifact parts. Parts can be retained for different periods, for example files for
    /// longer than the build tree. A blob may belong to several parts.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
    pub struct ArtifactParts: u8 {
        const FILES = 1;
        const BUILD_TREE = 2;
        const LOGS = 4;
        const SOURCES = 8;
        const BUILD_ROOT = 16;
        /// Everything else, including the whole closure of a ref that is not an artifact.
        const OTHER = 32;
    }
}

impl ArtifactParts {
    /// Returns the human-readable names of these parts.
    pub fn names(self) -> impl Iterator<Item = String> {
        let names = self.iter_names();
        names.map(|(name, _)| name.to_lowercase().replace('_', " "))
    }

    /// Returns the part with this human-readable name.
    #[must_use]
    pub fn of_name(name: &str) -> Option<Self> {
        Self::from_name(&name.to_uppercase().replace(' ', "_"))
    }
}

/// Encodes a closure as a manifest. All its blobs must be in the keyspace `space`.
#[must_use]
pub fn encode(space: Keyspace, mut closure: Vec<(Digest, ArtifactParts)>) -> Vec<u8> {
    closure.sort_unstable_by_key(|(digest, _)| *digest);
    closure.dedup_by(|(again, more), (digest, parts)| {
        let repeats = again == digest;
        if repeats {
            *parts |= *more;
        }
        repeats
    });
    let mut out = Vec::with_capacity(HEADER + closure.len() * ENTRY);
    out.push(VERSION);
    out.extend_from_slice(&space.pack());
    for (digest, parts) in closure {
        digest.pack_name_into(&mut out);
        out.push(parts.bits());
    }
    out
}

/// Decodes a manifest, and returns the digests that belong to any of the `wanted` parts in
/// ascending order.
pub fn decode(bytes: &[u8], wanted: ArtifactParts) -> Result<Vec<Digest>, Error> {
    let closure = decode_parts(bytes, wanted)?;
    Ok(closure.into_iter().map(|(digest, _)| digest).collect())
}

/// Like [`decode`], but also returns the parts that each digest belongs to.
pub(crate) fn decode_parts(
    bytes: &[u8],
    wanted: ArtifactParts,
) -> Result<Vec<(Digest, ArtifactParts)>, Error> {
    let invalid = |what: &str| Error::Internal(format!("manifest: {what}"));
    let unknown = |what: &str| Error::Unsupported(format!("manifest: {what}"));
    match bytes.first() {
        Some(&VERSION) => {}
        Some(1) => {
            return decode_version_1(&bytes[1..], wanted).ok_or_else(|| invalid("it is truncated"));
        }
        Some(version) => {
            return Err(unknown(&format!(
                "it has version {version}, this node reads {VERSION}"
            )));
        }
        None => return Err(invalid("it is empty")),
    }
    let (header, entries) = bytes
        .split_at_checked(HEADER)
        .ok_or_else(|| invalid("it is truncated"))?;
    let space = Keyspace::unpack_at(header, 1)?;
    let (entries, rest) = entries.as_chunks::<ENTRY>();
    if !rest.is_empty() {
        return Err(invalid("it is truncated"));
    }
    let mut digests = Vec::with_capacity(entries.len());
    for entry in entries {
        let parts = ArtifactParts::from_bits(entry[ENTRY - 1]).filter(|parts| !parts.is_empty());
        let parts = parts.ok_or_else(|| unknown("a blob belongs to an unknown part"))?;
        if parts.intersects(wanted) {
            digests.push((Digest::unpack_name(entry, 0, space), parts));
        }
    }
    Ok(digests)
}

/// Decodes a version 1 manifest, which has only hashes and sizes. Refs from format 1 data
/// directories refer to such manifests by digest, so no migration can rewrite them.
fn decode_version_1(entries: &[u8], wanted: ArtifactParts) -> Option<Vec<(Digest, ArtifactParts)>> {
    let (entries, rest) = entries.as_chunks::<{ digest::NAME_BYTES }>();
    let parts = ArtifactParts::OTHER;
    let closure = entries.iter().filter(|_| wanted.contains(parts));
    let closure = closure.map(|entry| (Digest::unpack_name(entry, 0, Keyspace::SHARED), parts));
    rest.is_empty().then(|| closure.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: ArtifactParts = ArtifactParts::all();

    #[test]
    fn a_part_can_be_taken_out_of_a_closure() {
        let (a, b, c) = (Digest::of(b"a"), Digest::of(b"b"), Digest::of(b"c"));
        let files = ArtifactParts::FILES;
        let tree = ArtifactParts::BUILD_TREE;
        let closure = vec![(b, files), (a, tree), (c, tree), (b, tree)];
        let manifest = encode(Keyspace::SHARED, closure);
        let mut expected = vec![a, b, c];
        expected.sort_unstable();
        assert_eq!(decode(&manifest, ALL).unwrap(), expected);
        assert_eq!(decode(&manifest, ALL - tree).unwrap(), [b]);
        assert_eq!(decode(&manifest, ArtifactParts::LOGS).unwrap(), []);
    }

    #[test]
    fn manifests_of_version_1_are_read() {
        let digest = Digest::of(b"weir");
        let manifest = [&[1][..], &digest.hash, &[0, 0, 0, 0, 0, 0, 0, 4]].concat();
        let parts = ALL - ArtifactParts::BUILD_TREE;
        assert_eq!(decode(&manifest, parts).unwrap(), [digest]);
        assert!(decode(&manifest[..40], ALL).is_err());
    }

    #[test]
    fn manifests_stay_as_they_are_and_unknown_ones_are_refused() {
        let digest = Digest {
            hash: [0xab; 32],
            size: 5,
            space: Keyspace::of_namespace(7),
        };
        let space = digest.space;
        let parts = ArtifactParts::FILES | ArtifactParts::OTHER;
        let manifest = encode(space, vec![(digest, parts)]);
        let head = [2, 1, 1, 0, 0, 0, 7];
        let expected = [&head[..], &[0xab; 32], &[0, 0, 0, 0, 0, 0, 0, 5], &[33]].concat();
        assert_eq!(manifest, expected);
        for len in (0..7).chain(8..manifest.len()) {
            assert!(decode(&manifest[..len], ALL).is_err(), "cut at {len}");
        }
        assert_eq!(decode(&manifest, ALL).unwrap(), [digest]);
        // Version, kind, digest function, part.
        for (at, to) in [(0, 3), (1, 9), (2, 8), (47, 64), (47, 0)] {
            let mut unknown = manifest.clone();
            unknown[at] = to;
            let rejected = decode(&unknown, ALL);
            assert!(
                matches!(rejected, Err(Error::Unsupported(_))),
                "{to} at {at}"
            );
        }
    }
}
