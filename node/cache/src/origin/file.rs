//! The temporary file of a download, which is hashed and verified as it is written.

use bytes::BytesMut;
use weir_core::{Digest, Keyspace, types::hasher::Hasher};
use weir_listener::spool::{Spool, SpoolFile};

use super::{Download, Failure, Verifier};

/// Number of bytes that are buffered before each write to the file.
pub(super) const WRITE_BYTES: usize = 256 << 10;

pub(super) struct NewFile {
    file: SpoolFile,
    pending: BytesMut,
    pub(super) size: u64,
    max_bytes: u64,
    space: Keyspace,
    hasher: Hasher,
    verifier: Option<Verifier>,
}

pub(super) struct ReceivedFile {
    pub(super) file: SpoolFile,
    pub(super) digest: Digest,
    /// Whether the file matches its checksum, or `None` if the download has no checksum.
    pub(super) matches: Option<bool>,
}

impl NewFile {
    pub(super) async fn create(
        spool: &Spool,
        download: &Download,
        max_bytes: u64,
    ) -> Result<Self, Failure> {
        let space = download.space;
        let checksums = download.checksums.as_ref();
        Ok(Self {
            file: spool.create().await.map_err(Failure::spool)?,
            pending: BytesMut::new(),
            size: 0,
            max_bytes,
            space,
            hasher: Hasher::new(space.function),
            verifier: checksums.map(|checksums| Verifier::new(checksums, space.function)),
        })
    }

    pub(super) async fn append(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.size += bytes.len() as u64;
        if self.size > self.max_bytes {
            return Err(Failure::TooLarge(self.max_bytes));
        }
        self.hasher.update(bytes);
        if let Some(verifier) = &mut self.verifier {
            verifier.update(bytes);
        }
        self.pending.extend_from_slice(bytes);
        if self.pending.len() >= WRITE_BYTES {
            let written = self.file.append(self.pending.split().freeze()).await;
            written.map_err(Failure::spool)?;
        }
        Ok(())
    }

    pub(super) async fn finish(self) -> Result<ReceivedFile, Failure> {
        let written = self.file.append(self.pending.freeze()).await;
        written.map_err(Failure::spool)?;
        let hash = self.hasher.finish();
        let size = self.size;
        let space = self.space;
        Ok(ReceivedFile {
            file: self.file,
            digest: Digest { hash, size, space },
            matches: self.verifier.map(|verifier| verifier.matches(&hash)),
        })
    }
}
