//! Verification of one copy of a blob against its digest.

use futures::{TryStreamExt, stream::BoxStream};

use super::{BlobStream, Stage};
use crate::{Digest, Error};

/// The progress of a verification. Each item stands for a bounded amount of work, so that a peer
/// can tell a large blob from a stalled disk. The copy is intact if the stream ends without an error.
pub type VerifySteps = BoxStream<'static, Result<(), Error>>;

/// Hashes the bytes of a blob, and fails with [`Error::Corrupt`] unless they match its digest.
pub async fn verify_stream(blob: Digest, mut bytes: BlobStream) -> Result<(), Error> {
    let mut stage = Stage::new(blob);
    let corrupt = |_| Error::Corrupt(blob);
    while let Some(buffer) = bytes.try_next().await? {
        stage.update(&buffer).map_err(corrupt)?;
        tokio::task::yield_now().await;
    }
    stage.finish().map(drop).map_err(corrupt)
}
