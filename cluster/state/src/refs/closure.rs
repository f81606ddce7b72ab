//! The closure of a ref or an action result, from the bytes of its manifest.
//!
//! Callers read those themselves, since a client's read renews leases and that of retention must
//! not. What the bytes mean is decided here.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use weir_core::{Digest, Error};

use super::{
    Ref,
    manifest::{self, ArtifactParts},
};

/// Blobs, each with the parts that it is in.
pub type Closure = Vec<(Digest, ArtifactParts)>;

/// A manifest that gives no closure. For a client, either case is a miss.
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

/// The blobs of these parts that a manifest lists, ascending. `bytes` is none if it is absent.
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

/// The blobs that a ref needs for these parts: those listed, its target and its manifest, whose
/// `bytes` these are. The empty blob is left out.
pub fn of_ref(
    found: &Ref,
    bytes: Option<&[u8]>,
    parts: ArtifactParts,
) -> Result<Closure, Unreadable> {
    let (target, manifest) = (found.value.digest, found.value.manifest);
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

/// The blobs of a closure, without their parts.
#[must_use]
pub fn digests(closure: Closure) -> Vec<Digest> {
    closure.into_iter().map(|(blob, _)| blob).collect()
}
