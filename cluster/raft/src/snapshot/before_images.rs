//! Copy-on-write for a snapshot that is built while entries are applied.
//!
//! Before a row is changed, its old value (the before-image) is saved, unless the builder has
//! already passed that row. The builder prefers before-images to the rows that it reads, so the
//! snapshot contains all refs as of the entry at which it started.

use std::{collections::BTreeMap, io, sync::Arc};

use weir_core::entropy;
use weir_metadata::records::{Row, RowKey};

use super::format::SnapshotHeader;
use crate::{
    ref_store::{Batch, RowStore, RowSum},
    state_machine::MachineState,
};

/// Maximum number of before-images for one snapshot, which take a few hundred MiB. If more rows
/// change during a build, it is cancelled and restarted.
const BEFORE_IMAGES_LIMIT: usize = 1 << 20;

/// The values that rows had when the snapshot started. Only rows that have changed since, and that
/// the builder has not passed yet, are included.
#[derive(Default)]
pub(crate) struct BeforeImages {
    /// Id of the build, which prevents a cancelled build from taking or clearing its successor's
    /// before-images.
    pub(crate) builder: u64,
    /// The last key that the snapshot builder has processed.
    pub(crate) passed: Option<RowKey>,
    pub(crate) rows: BTreeMap<RowKey, Option<Row>>,
}

/// The starting point of a snapshot build: its id, and the header and database at one log position.
pub(crate) struct SnapshotStart {
    pub(crate) id: u64,
    pub(crate) head: SnapshotHeader,
    pub(crate) sum: RowSum,
    pub(crate) rows: Arc<dyn RowStore>,
}

impl MachineState {
    /// Starts a snapshot build. If one is already running, cancels it when `cancel_running` is set
    /// and returns `None` otherwise. Also returns `None` while the ref store is being rebuilt.
    pub(crate) fn begin(&self, cancel_running: bool) -> Option<SnapshotStart> {
        // No entry is applied while this lock is held, so everything below is from one log
        // position.
        let applied = self.applied_state();
        let applied = applied.as_ref()?;
        let mut before_images = self.before_images();
        if before_images.is_some() && !cancel_running {
            return None;
        }
        let id = entropy::random();
        *before_images = Some(BeforeImages {
            builder: id,
            ..BeforeImages::default()
        });
        Some(SnapshotStart {
            id,
            head: applied.head(),
            sum: applied.rows.sum(),
            rows: Arc::clone(&applied.rows),
        })
    }

    /// Saves the old values of the rows that `batch` is about to change, if a snapshot is being
    /// built.
    pub(crate) fn save_before_images(&self, rows: &dyn RowStore, batch: &Batch) -> io::Result<()> {
        let mut slot = self.before_images();
        let Some(before_images) = &mut *slot else {
            return Ok(());
        };
        let refs = batch.refs.keys().cloned().map(RowKey::Ref);
        for key in refs.chain(batch.records.keys().cloned().map(RowKey::Record)) {
            let is_written = before_images
                .passed
                .as_ref()
                .is_some_and(|passed| key <= *passed);
            if !is_written && !before_images.rows.contains_key(&key) {
                let old = match &key {
                    RowKey::Ref(key) => rows.get(key).map(|old| old.map(Row::Ref)),
                    RowKey::Record(key) => rows.record(key).map(|old| old.map(Row::Record)),
                };
                before_images
                    .rows
                    .insert(key, old.map_err(io::Error::other)?);
            }
        }
        if before_images.rows.len() > BEFORE_IMAGES_LIMIT {
            tracing::warn!("too many refs changed during a snapshot; restarting it");
            *slot = None;
        }
        Ok(())
    }

    /// Removes and returns the before-images up to and including `key`, in key order. Those rows
    /// now count as written to the snapshot, so their later changes are not saved. Returns `None`
    /// if the build was cancelled.
    pub(crate) fn take_before_images(
        &self,
        builder: u64,
        key: &RowKey,
    ) -> Option<Vec<(RowKey, Option<Row>)>> {
        let mut before_images = self.before_images();
        let before_images = before_images.as_mut()?;
        if before_images.builder != builder {
            return None;
        }
        let mut images = Vec::new();
        while let Some(image) = before_images.rows.first_entry()
            && image.key() <= key
        {
            images.push(image.remove_entry());
        }
        before_images.passed = Some(key.clone());
        Some(images)
    }

    /// Returns `true` unless the build was cancelled.
    pub(super) fn is_current(&self, start: &SnapshotStart) -> bool {
        let before_images = self.before_images();
        before_images
            .as_ref()
            .is_some_and(|before_images| before_images.builder == start.id)
    }

    /// Ends a build and returns its remaining before-images, or `None` if it was cancelled.
    pub(super) fn end_before_images(&self, builder: u64) -> Option<BTreeMap<RowKey, Option<Row>>> {
        self.before_images()
            .take_if(|before_images| before_images.builder == builder)
            .map(|before_images| before_images.rows)
    }
}
