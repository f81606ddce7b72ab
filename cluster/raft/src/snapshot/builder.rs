//! Snapshot builder: writes all refs to a file while entries are applied.
//!
//! openraft stops Raft on this node if a build fails. But most failures are temporary: the volume
//! is full, or the build was cancelled by a snapshot from the leader. Such a build is retried after
//! a pause, at the log position reached by then, and the log is not compacted until it succeeds.

use std::{io, sync::Arc, time::Duration};

use openraft::{RaftSnapshotBuilder, storage::Snapshot as RaftSnapshot};
use weir_core::{
    blocking::{self, Throttle},
    disk::is_shortage,
};
use weir_metadata::records::{Row, RowKey};

use super::{
    Snapshot, SnapshotData, SnapshotFile,
    before_images::SnapshotStart,
    format::{REFS_PER_FRAME, Writer},
    snapshot_meta,
};
use crate::{ref_store::DamagedBase, state_machine::MachineState, types::TypeConfig};

/// Pause between attempts to build a snapshot, each of which may write all refs.
const PAUSE: Duration = Duration::from_secs(1);

/// Builds one snapshot. Before-images are saved for as long as it exists.
pub(crate) struct Builder {
    shared: Arc<MachineState>,
    /// The starting point of the build, or `None` if it could not start yet.
    start: Option<SnapshotStart>,
}

impl Builder {
    pub(crate) fn new(shared: Arc<MachineState>, start: Option<SnapshotStart>) -> Self {
        Self { shared, start }
    }
}

/// The reason why a snapshot build did not finish.
enum BuildError {
    /// Another snapshot replaced this one, or the ref store was discarded.
    Superseded,
    /// The ref store is damaged, and compaction has not repaired it yet.
    Damaged,
    Io(io::Error),
}

impl From<io::Error> for BuildError {
    fn from(error: io::Error) -> Self {
        error
            .downcast::<DamagedBase>()
            .map_or_else(Self::Io, |_| Self::Damaged)
    }
}

impl MachineState {
    fn build(&self, start: &SnapshotStart) -> Result<SnapshotFile, BuildError> {
        if start.rows.is_damaged() {
            return Err(BuildError::Damaged);
        }
        let mut writer = self.snapshots.write(&start.head)?;
        self.write_rows(start, &mut writer)?;
        // The snapshot would replace the entries from which the rows can be rebuilt, and other nodes
        // would load it.
        if writer.sum != start.sum {
            let reason = "the refs do not match their checksum";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason).into());
        }
        let written = writer.finish()?;
        Ok(self.snapshots.publish(&start.head.position, written)?)
    }

    fn write_rows(&self, start: &SnapshotStart, writer: &mut Writer) -> Result<(), BuildError> {
        let mut throttle = Throttle::start();
        let mut after = None;
        loop {
            let page = match start.rows.rows_after(after.as_ref(), REFS_PER_FRAME) {
                Ok(page) => page,
                // The database of a cancelled build may no longer be readable.
                Err(_) if !self.is_current(start) => return Err(BuildError::Superseded),
                Err(error) => return Err(error.into()),
            };
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            self.write_page(start, page, writer)?;
            throttle.pause();
        }
        let images = self
            .end_before_images(start.id)
            .ok_or(BuildError::Superseded)?;
        Ok(write_images(images, writer)?)
    }

    fn write_page(
        &self,
        start: &SnapshotStart,
        page: Vec<(RowKey, Row)>,
        writer: &mut Writer,
    ) -> Result<(), BuildError> {
        for (key, row) in page {
            // Do this after reading the row: a concurrent writer saves the old value before
            // changing it.
            let images = self
                .take_before_images(start.id, &key)
                .ok_or(BuildError::Superseded)?;
            let has_image = images.last().is_some_and(|(last, _)| *last == key);
            write_images(images, writer)?;
            if !has_image {
                writer.push((key, row))?;
            }
        }
        Ok(())
    }
}

/// Writes before-images to the snapshot, skipping rows that did not exist when it started.
fn write_images(
    images: impl IntoIterator<Item = (RowKey, Option<Row>)>,
    writer: &mut Writer,
) -> io::Result<()> {
    for (key, old) in images {
        if let Some(old) = old {
            writer.push((key, old))?;
        }
    }
    Ok(())
}

impl Drop for Builder {
    fn drop(&mut self) {
        if let Some(start) = &self.start {
            self.shared.end_before_images(start.id);
        }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        loop {
            if let Some(start) = self.start.take() {
                let id = start.id;
                let meta = snapshot_meta(&start.head.position);
                let shared = Arc::clone(&self.shared);
                let building = blocking::run(move || shared.build(&start));
                let built = building.await.map_err(io::Error::other)?;
                // The build has ended, so discard its before-images.
                self.shared.end_before_images(id);
                match built {
                    Ok(file) => {
                        self.shared.compaction_due.notify_one();
                        let snapshot = SnapshotData::Own(file);
                        return Ok(RaftSnapshot { meta, snapshot });
                    }
                    Err(BuildError::Superseded) => {
                        tracing::info!("a snapshot build was superseded; restarting it")
                    }
                    Err(BuildError::Damaged) => self.shared.compaction_due.notify_one(),
                    Err(BuildError::Io(error)) if is_shortage(&error) => {
                        tracing::warn!(%error, "a snapshot cannot be written yet");
                    }
                    Err(BuildError::Io(error)) => return Err(error),
                }
            }
            tokio::time::sleep(PAUSE).await;
            let shared = Arc::clone(&self.shared);
            // This blocks while entries are being applied.
            let beginning = blocking::run(move || shared.begin(false));
            self.start = beginning.await.map_err(io::Error::other)?;
        }
    }
}
