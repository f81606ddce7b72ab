//! The erasure list: a blob that contains the sorted 32-byte hashes of the chunks to erase.
//!
//! It is stored whole, in the shared namespace.

use std::collections::BTreeSet;

use weir_core::{
    Digest, Error,
    blob::{BlobStore, ClusterBlobs, Lease, Verified, put_blob},
};

use crate::{chunking::lists::compute, gateway::Replicated};

/// Maximum number of hashes in an erasure list. They take 64 MiB, and cover about 512 GiB of
/// chunks.
pub const MAX_HASHES: usize = 2 << 20;

/// Lease of an erasure list. It spans many renewal intervals, regardless of the cluster's `lease`
/// setting.
pub const LEASE: Lease = Lease::of(60 * 60);

/// Decodes an erasure list into its hashes.
#[must_use]
pub fn decode(list: &[u8]) -> BTreeSet<[u8; 32]> {
    list.as_chunks().0.iter().copied().collect()
}

/// Stores an erasure list that contains `hashes` and the hashes of the `earlier` list, and returns
/// its digest.
pub(super) async fn store(
    blobs: &Replicated,
    hashes: &BTreeSet<[u8; 32]>,
    earlier: Option<Digest>,
) -> Result<Digest, Error> {
    let mut hashes = hashes.clone();
    if let Some(earlier) = earlier {
        hashes.append(&mut decode(&blobs.peek_whole(earlier).await?));
    }
    if hashes.len() > MAX_HASHES {
        return Err(Error::Exhausted(format!(
            "{} chunks would await erasure, and the limit is {MAX_HASHES}; purge fewer blobs, and \
             the others when all nodes have erased those",
            hashes.len()
        )));
    }
    let encode = move || Verified::of(Vec::from_iter(hashes).into_flattened().into());
    let list = put_blob(blobs, compute(encode).await?).await?;
    blobs.find_missing(&[list], LEASE).await?;
    Ok(list)
}
