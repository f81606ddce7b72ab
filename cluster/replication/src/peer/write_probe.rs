//! The upload with which a gateway probes the write quorum, and what a node checks for it.
//!
//! The probe's own upload needs no file and no new connection, unlike those of a build. Each node
//! that takes part in a probe therefore also checks that it has file descriptors to spare.

use std::io;

use weir_core::{Digest, Error, Keyspace, blob::SMALL_BLOB_BYTES};

/// Number of free file descriptors below which a node fails the probe. BuildStream uploads in
/// several threads, and each upload may need a file and a connection.
const SPARE_DESCRIPTORS: usize = 8;

/// Returns the digest that the probe uploads. No content has this hash and this size.
pub(crate) fn digest(space: Keyspace) -> Digest {
    Digest {
        size: SMALL_BLOB_BYTES,
        ..Digest::of(b"write probe").within(space)
    }
}

pub(super) fn is_probe(upload: Digest) -> bool {
    upload.size == SMALL_BLOB_BYTES && upload == digest(upload.space)
}

/// Fails if this process has too few free file descriptors for the uploads of a build.
pub(crate) fn check_descriptors() -> Result<(), Error> {
    // A pipe takes two descriptors, and does not touch the disk.
    let pipes: io::Result<Vec<_>> = (0..SPARE_DESCRIPTORS / 2).map(|_| io::pipe()).collect();
    pipes
        .map(drop)
        .map_err(|error| Error::io("this node may open too few files for uploads", error))
}
