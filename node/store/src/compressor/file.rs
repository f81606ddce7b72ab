//! Compression of a large blob: a new file replaces the plain one under the same name.
//!
//! A reader that already has the plain file open continues to read that file.

use std::ops::Range;

use weir_core::{
    Digest, Error,
    blob::{FRAME_BYTES, Frame},
    types::hasher::Hasher,
};

use super::{Abort, Compressor, LEVEL, MIN_SAVING, throttle::Throttle};
use crate::{
    files,
    layout::{
        Encoding, FileExtent, frames,
        trailer::{self, split_at_blocks},
        upload_len,
    },
    output::Output,
    quarantine::Defect,
    read::large::OpenFile,
};

/// The number of evenly spaced frames that are compressed as a sample. A file is rewritten only if
/// at least one of them shrinks.
const SAMPLES: usize = 16;

impl Compressor {
    /// Compresses a large blob. If that saves too little, removes the blob from the backlog. If
    /// there is not enough space, postpones it.
    pub(super) fn compress_file(
        &self,
        digest: &Digest,
        throttle: &mut Throttle<'_>,
    ) -> Result<(), Abort> {
        let opened = OpenFile::open(self.reader.clone(), digest).map_err(Abort::from);
        match opened.and_then(|plain| self.rewrite_file(digest, &plain, throttle)) {
            // The blob was removed in the meantime, or has just been quarantined.
            Err(Abort::Failed(Error::NotFound(_) | Error::Corrupt(_))) => Ok(()),
            outcome => outcome,
        }
    }

    fn rewrite_file(
        &self,
        digest: &Digest,
        plain: &OpenFile,
        throttle: &mut Throttle<'_>,
    ) -> Result<(), Abort> {
        let mut compress = |block: Range<u64>| -> Result<Frame, Abort> {
            throttle.pace()?;
            Ok(Frame::compress(plain.read(block)?, LEVEL))
        };
        let blocks = || split_at_blocks(0..digest.size);
        let stride = (digest.size.div_ceil(FRAME_BYTES as u64) as usize).div_ceil(SAMPLES);
        let mut samples = blocks().step_by(stride).map(&mut compress);
        let shrunk = samples.find(|sample| !matches!(sample, Ok(Frame::Plain(_))));
        if shrunk.transpose()?.is_none() {
            self.index.change_file(digest, FileExtent::examined);
            return Ok(());
        }
        let mut output = Output::create(&self.volume, &self.names)?;
        let mut table = Vec::new();
        for block in blocks() {
            let frame = compress(block.clone())?;
            let len = output.len() + frame.encoded().len() as u64;
            if len > self.temporary_bytes() {
                let needed = u128::from(len) * u128::from(digest.size) / u128::from(block.end);
                self.postponed.lock().insert(*digest, needed as u64);
                return Ok(());
            }
            table.extend(frames::entry(&frame));
            output.append(frame.encoded())?;
        }
        let lease_state = self.index.lease_state(digest).unwrap_or_default();
        let now = self.clock.now();
        output.append(&trailer::encode_compressed(digest, now, lease_state, table))?;
        if output.len() > upload_len(digest.size) - digest.size / MIN_SAVING {
            self.index.change_file(digest, FileExtent::examined);
            return Ok(());
        }
        output.sync()?;
        match verify(&output, digest, throttle)? {
            Some(extent) => Ok(self.replace_file(digest, plain, output, extent)?),
            None => self.handle_mismatch(digest, plain, throttle),
        }
    }

    /// Handles a compressed file that failed verification. Quarantines the plain file if that is
    /// corrupt, and otherwise leaves the blob uncompressed.
    fn handle_mismatch(
        &self,
        digest: &Digest,
        plain: &OpenFile,
        throttle: &mut Throttle<'_>,
    ) -> Result<(), Abort> {
        let mut hasher = Hasher::new(digest.space.function);
        for block in split_at_blocks(0..digest.size) {
            throttle.pace()?;
            hasher.update(&plain.read(block)?);
        }
        if hasher.finish() != digest.hash {
            return Err(plain.quarantine(&Defect::HASH).into());
        }
        tracing::error!(%digest, "a compressed file failed verification; keeping the uncompressed file");
        self.index.change_file(digest, FileExtent::examined);
        Ok(())
    }

    fn replace_file(
        &self,
        digest: &Digest,
        plain: &OpenFile,
        mut output: Output<'_>,
        extent: FileExtent,
    ) -> Result<(), Error> {
        self.guard.write()?;
        let path = files::path(digest);
        let _name = self.names.lock(digest);
        if self.index.file_extent(digest).map(FileExtent::encoding) != Some(Encoding::Plain) {
            return Ok(());
        }
        // After an eviction and another upload, only the new file's trailer has the lease.
        let current = self.volume.disk.open(&path);
        let is_same = current.and_then(|current| Ok(current.id()? == plain.id()?));
        if !is_same.map_err(|error| Error::io(format!("cannot open blob {digest}"), error))? {
            return Ok(());
        }
        output.rename(&path)?;
        // A purge may have removed the blob from the index in the meantime. The purge then erases
        // the file.
        if let Some(old) = self.index.change_file(digest, |_| extent) {
            self.volume.free(old.stored_len() - extent.stored_len());
        }
        output.sync_rename(&files::directory(digest.hash[0]))
    }
}

/// Reads a compressed file back. Returns its extent if its content matches the digest.
fn verify(
    output: &Output<'_>,
    digest: &Digest,
    throttle: &mut Throttle<'_>,
) -> Result<Option<FileExtent>, Abort> {
    let Ok(Some(trailer)) = trailer::read(&*output.file, digest) else {
        return Ok(None);
    };
    let mut hasher = Hasher::new(digest.space.function);
    for block in split_at_blocks(0..digest.size) {
        throttle.pace()?;
        let Ok(Some(bytes)) = trailer.read_part(&*output.file, &block) else {
            return Ok(None);
        };
        hasher.update(&bytes);
    }
    Ok((hasher.finish() == digest.hash).then_some(trailer.extent))
}
