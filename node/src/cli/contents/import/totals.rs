//! The totals that `weir import` reports.

use serde::Serialize;
use weir_core::types::{printable::printable, units::display::bytes_text};

use crate::cli::shared::{errors::explain, terminal::note};

/// Totals of the imported blobs.
#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct BlobTotals {
    pub(super) blobs: u64,
    pub(super) bytes: u64,
    pub(super) uploaded: u64,
    pub(super) uploaded_bytes: u64,
    pub(super) damaged: u64,
}

/// The result of the command.
#[derive(Default, Serialize)]
pub(super) struct Imported {
    #[serde(flatten)]
    pub(super) sum: BlobTotals,
    pub(super) refs: u64,
    pub(super) refs_set: u64,
    pub(super) pins_dropped: usize,
    pub(super) failed_refs: Vec<FailedRef>,
    /// Number of refs that were skipped because they have expired.
    pub(super) expired_refs: u64,
    /// Number of refs that were set, but are missing a part that a plain pull does not need.
    pub(super) partial_refs: u64,
    /// Number of refs of artifacts that were built from a workspace. They are not counted in
    /// `refs`.
    pub(super) workspace_refs: u64,
    pub(super) blobs_only: bool,
}

/// A ref that clients cannot pull with the content that it has in the source.
#[derive(Serialize)]
pub(super) struct FailedRef {
    instance: String,
    /// The URI of the ref, or the path of its file if that cannot be read.
    uri: String,
    why: String,
}

impl FailedRef {
    /// Records a failure and prints it immediately, because an import may take hours.
    pub(super) fn report(instance: &str, uri: &str, error: &anyhow::Error) -> Self {
        let why = explain(error);
        note(&format!("{} is not imported: {why}", printable(uri)));
        Self {
            instance: instance.to_owned(),
            uri: uri.to_owned(),
            why,
        }
    }
}

impl Imported {
    pub(super) fn text(&self) -> String {
        let mut lines = vec![self.sum.text()];
        lines.push(if self.blobs_only {
"Only blobs were imported, no refs or action results: clients get misses until \
                     builds push those again. Do not remove the source while you need its artifacts."
                .into()
} else {
format!("{} of {} refs are set", self.refs_set, self.refs)
});
        let remarks = [
            (self.expired_refs, "have expired, and are skipped"),
            (
                self.workspace_refs,
                "were built from a workspace, and are skipped",
            ),
            (
                self.partial_refs,
                "can be pulled, but not with their build trees",
            ),
            (
                self.pins_dropped as u64,
                "had a pin, which is not imported: see `weir ref pin`",
            ),
        ];
        let remarks = remarks.iter().filter(|(count, _)| *count > 0);
        lines.extend(remarks.map(|(count, what)| format!("{count} refs {what}")));
        lines.join("\n")
    }
}

impl BlobTotals {
    pub(super) fn add(&mut self, more: Self) {
        self.blobs += more.blobs;
        self.bytes += more.bytes;
        self.uploaded += more.uploaded;
        self.uploaded_bytes += more.uploaded_bytes;
        self.damaged += more.damaged;
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!(
            "{} blobs ({}) were found, {} ({}) uploaded",
            self.blobs,
            bytes_text(self.bytes),
            self.uploaded,
            bytes_text(self.uploaded_bytes)
        );
        if self.damaged > 0 {
            text += &format!(", {} are damaged", self.damaged);
        }
        text
    }
}
