//! The conditions under which a stored ref is served, apart from the presence of its blobs.
//!
//! Fetches, `weir ref verify`, `weir ref pin` and the status all decide this here, so that an
//! operator is never told that a ref is intact while its clients get a miss.

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use weir_auth::access::Access;
use weir_core::{DigestFunction, Keyspace};
use weir_metadata::{ClusterState, Ref, RefKey, RefKind};
use weir_reapi::artifact::Format;

use crate::{
    downloads::CHECKSUM,
    origin::{Checksums, Verifier},
};

/// The reason why clients get a miss for a stored ref, whether or not its blobs are present.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Hidden {
    #[error("the expiry that its pusher set has passed")]
    Expired,
    #[error("the isolation of its instance (`cas` in the access rules) has changed since its push")]
    OtherNamespace,
    #[error("it is not hashed with the `digest_function` that the access rules give its instance")]
    OtherFunction,
    #[error("it was pushed without blobs, and its instance is no longer in refs.index_only")]
    IndexOnly,
    #[error("its file does not match its {CHECKSUM} qualifier")]
    WrongChecksum,
}

/// The client's context that determines whether a ref is visible to it.
#[derive(Clone, Copy)]
pub struct Viewpoint {
    /// The cluster time, in Unix seconds.
    pub(super) now: u64,
    /// The keyspace from which the client reads blobs.
    pub(super) space: Keyspace,
    /// `true` if the instance is in `refs.index_only`.
    pub(super) is_index: bool,
}

impl Viewpoint {
    /// Returns the viewpoint of an ordinary client of the ref's instance.
    pub fn of_client(
        state: &ClusterState,
        access: &Access,
        key: &RefKey,
        found: &Ref,
        now: u64,
    ) -> Self {
        let mut space = access.keyspace(&key.instance);
        let function = found.value.digest.space.function;
        // Clients have to request any digest function other than SHA-256 explicitly, which
        // BuildStream never does.
        if function != DigestFunction::Sha256
            && key.kind != RefKind::BuildStream1
            && Format::of(key.kind, &key.uri).is_none()
        {
            space = space.hashed_by(function);
        }
        let is_index = state.settings.is_index_only(&key.instance);
        Self {
            now,
            space,
            is_index,
        }
    }

    /// Checks that the ref would be served if its blobs are present.
    pub fn check(self, key: &RefKey, found: &Ref) -> Result<(), Hidden> {
        let target = found.value.digest;
        if target.space.namespace != self.space.namespace {
            Err(Hidden::OtherNamespace)
        } else if target.space != self.space {
            Err(Hidden::OtherFunction)
        } else if found.value.index_only && !self.is_index {
            Err(Hidden::IndexOnly)
        } else if checksums(key)
            .is_some_and(|checksums| checksums.match_digest(target) == Some(false))
        {
            Err(Hidden::WrongChecksum)
        } else if expiry(found).is_some_and(|end| end <= self.now) {
            Err(Hidden::Expired)
        } else {
            Ok(())
        }
    }

    /// `true` if the ref has a checksum that only [`matches_checksum`] can verify.
    pub fn must_read_target(self, key: &RefKey, found: &Ref) -> bool {
        let target = found.value.digest;
        !self.is_index
            && checksums(key).is_some_and(|checksums| checksums.match_digest(target).is_none())
    }
}

/// Returns the Unix time at which a ref stops being served, if any. Pins postpone the expiry that
/// its pusher has set.
pub(super) fn expiry(found: &Ref) -> Option<u64> {
    let end = found
        .value
        .expire_at?
        .max(found.pinned_until().unwrap_or(0));
    (end != u64::MAX).then_some(end)
}

/// Returns `true` if the bytes of a ref's target match the checksum in its key, or if the key has
/// no checksum.
pub async fn matches_checksum<E>(
    key: &RefKey,
    found: &Ref,
    mut bytes: impl Stream<Item = Result<Bytes, E>> + Unpin,
) -> Result<bool, E> {
    let Some(checksums) = checksums(key) else {
        return Ok(true);
    };
    let target = found.value.digest;
    let mut verifier = Verifier::new(&checksums, target.space.function);
    while let Some(buffer) = bytes.try_next().await? {
        verifier.update(&buffer);
        tokio::task::yield_now().await;
    }
    Ok(verifier.matches(&target.hash))
}

fn checksums(key: &RefKey) -> Option<Checksums> {
    let (_, text) = key.qualifiers.iter().find(|(name, _)| name == CHECKSUM)?;
    Checksums::parse(text).filter(|_| key.kind == RefKind::Blob)
}
