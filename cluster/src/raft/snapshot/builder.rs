//! Snapshot builder: writes all refs to a file while entries are applied.
//!
//! openraft ends Raft on this node for a build that fails. Most failures pass:
//! there is no room on the volume, or the build was cancelled for a snapshot of
//! the leader's. So such a build begins anew after a while, as of the position
//! then, and the log stays uncut until it has succeeded.

use std::{io, sync::Arc, time::Duration};

use openraft::{RaftSnapshotBuilder, storage::Snapshot as RaftSnapshot};
use weir_core::{
    blocking::{self, Throttle},
    disk::is_shortage,
};
use weir_state::records::{Row, RowKey};

use super::{
    Snapshot, SnapshotData, SnapshotFile,
    before_images::SnapshotStart,
    format::{REFS_PER_FRAME, Writer},
    snapshot_meta,
};
use crate::raft::{ref_store::DamagedBase, state_machine::MachineState, types::TypeConfig};

/// Pause between attempts: each may write all refs.
const PAUSE: Duration = Duration::from_secs(1);

/// Builder of one snapshot. While it exists, before-images are saved.
pub(crate) struct Builder {
    shared: Arc<MachineState>,
    /// None if it could not begin yet.
    start: Option<SnapshotStart>,
}

impl Builder {
    pub(crate) fn new(shared: Arc<MachineState>, start: Option<SnapshotStart>) -> Self {
        Self { shared, start }
    }
}

/// A snapshot build that did not finish.
enum BuildError {
    /// Another snapshot took its place, or the rows were lost.
    Superseded,
    /// The rows are damaged, until compaction has mended them.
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
        let written = writer.finish()?;
        Ok(self.snapshots.publish(&start.head.position, written)?)
    }

    fn write_rows(&self, start: &SnapshotStart, writer: &mut Writer) -> Result<(), BuildError> {
        let mut throttle = Throttle::start();
        let mut after = None;
        loop {
            let page = match start.rows.rows_after(after.as_ref(), REFS_PER_FRAME) {
                Ok(page) => page,
                // Rows of a cancelled build need not be readable.
                Err(_) if !self.is_current(start) => return Err(BuildError::Superseded),
                Err(error) => return Err(error.into()),
            };
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            self.write_page(start, page, writer)?;
            throttle.rest();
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
            // After the row was read: whoever changes it saves the old one first.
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

/// Writes before-images to the snapshot; rows that did not exist are left out.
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
                let (id, meta) = (start.id, snapshot_meta(&start.head.position));
                let shared = Arc::clone(&self.shared);
                let building = blocking::run(move || shared.build(&start));
                let built = building.await.map_err(io::Error::other)?;
                // Before-images of a build that ended are of no use.
                self.shared.end_before_images(id);
                match built {
                    Ok(file) => {
                        self.shared.compaction_due.notify_one();
                        let snapshot = SnapshotData::Own(file);
                        return Ok(RaftSnapshot { meta, snapshot });
                    }
                    Err(BuildError::Superseded) => {
                        tracing::info!("a snapshot was cancelled for another; starting it again")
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
            // It waits for entries that are being applied.
            let beginning = blocking::run(move || shared.begin(false));
            self.start = beginning.await.map_err(io::Error::other)?;
        }
    }
}
