//! The [format guard](crate::layout::segment), which has to be on disk before any compressed blob.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use weir_core::Error;

use crate::{
    blocking::blocking,
    compressor_control::CompressorControl,
    files::FileNames,
    layout::segment::{GUARD, header},
    output::Output,
    segments,
    volume::Volume,
};

/// Writes the format guard before the first compressed blob is stored. See the [module](self).
pub(crate) struct FormatGuard {
    pub(crate) volume: Arc<Volume>,
    pub(crate) names: Arc<FileNames>,
    pub(crate) control: Arc<CompressorControl>,
    /// `true` once this process has written the guard.
    pub(crate) is_written: AtomicBool,
}

impl FormatGuard {
    /// Writes the guard, which makes releases without compression support reject the store. Only
    /// the first call blocks.
    pub(crate) fn write(&self) -> Result<(), Error> {
        if !self.is_written.load(Relaxed) {
            let mut output = Output::create(&self.volume, &self.names)?;
            output.append(&header(GUARD))?;
            output.sync()?;
            output.rename(&segments::path(GUARD))?;
            output.sync_rename(Path::new(segments::DIR))?;
            self.is_written.store(true, Relaxed);
        }
        Ok(())
    }

    /// Returns `true` if an upload that arrived compressed may be stored compressed. Blocks like
    /// [`Self::write`].
    pub(crate) fn allows_frames_blocking(&self) -> bool {
        self.control.is_enabled() && self.write().is_ok()
    }

    /// The async version of `allows_frames_blocking`.
    pub(crate) async fn allows_frames(self: &Arc<Self>) -> bool {
        if self.is_written.load(Relaxed) || !self.control.is_enabled() {
            return self.control.is_enabled();
        }
        let this = self.clone();
        let allowed = blocking(move || this.allows_frames_blocking());
        self.volume.unless_stalled(allowed).await.unwrap_or(false)
    }
}
