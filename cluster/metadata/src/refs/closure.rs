//! Derives the closure of a ref or an action result from the bytes of its manifest.
//!
//! Callers read the manifest themselves, because a read for a client renews leases and a read for
//! retention must not. This module only interprets the bytes.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use weir_core::{Digest, Error};

use super::{
    Ref,
    manifest::{self, ArtifactParts},
};

/// The blobs of a closure, each with the artifact parts that it belongs to.
pub type Closure = Vec<(Digest, ArtifactParts)>;

/// Error for a manifest that is missing or corrupt. Clients see either case as a miss.
#[derive(Clone, Debug)]
pub enum Unreadable {
    Missing(Digest),
    Corrupt { manifest: Digest, cause: Box<Error> },
}

impl From<Unreadable> for Error {
    fn from(unreadable: Unreadable) -> Self {
        match unreadable {
            Unreadable::Missing(manifest) => Self::NotFound(manifest),
            Unreadable::Corrupt { cause, .. } => *cause,
        }
    }
}

/// Returns the blobs that a manifest lists for `parts`, in ascending order. `bytes` is the
/// manifest's content, or `None` if it is missing.
pub fn listed(
    manifest: Digest,
    bytes: Option<&[u8]>,
    parts: ArtifactParts,
) -> Result<Closure, Unreadable> {
    let bytes = bytes.ok_or(Unreadable::Missing(manifest))?;
    manifest::decode_parts(bytes, parts).map_err(|cause| Unreadable::Corrupt {
        manifest,
        cause: Box::new(cause),
    })
}

/// Returns the blobs that a ref needs for `parts`: the listed blobs, its target and its manifest,
/// excluding the empty blob. `bytes` is the manifest's content.
pub fn of_ref(
    found: &Ref,
    bytes: Option<&[u8]>,
    parts: ArtifactParts,
) -> Result<Closure, Unreadable> {
    let target = found.value.digest;
    let manifest = found.value.manifest;
    let closure = manifest.map(|manifest| listed(manifest, bytes, parts));
    let mut closure = closure.transpose()?.unwrap_or_default();
    let is_listed = closure.binary_search_by_key(&target, |(blob, _)| *blob);
    let unlisted = is_listed
        .is_err()
        .then_some(target)
        .into_iter()
        .chain(manifest);
    closure.extend(unlisted.map(|blob| (blob, ArtifactParts::OTHER)));
    closure.retain(|(blob, _)| !blob.is_empty_blob());
    Ok(closure)
}

/// Returns the digests of a closure, without their artifact parts.
#[must_use]
pub fn digests(closure: Closure) -> Vec<Digest> {
    closure.into_iter().map(|(blob, _)| blob).collect()
}
