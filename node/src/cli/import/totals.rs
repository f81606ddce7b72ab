//! What `weir import` reports.

use serde::Serialize;

use crate::status::bytes_text;

/// Totals of the imported blobs.
#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Sum {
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
    pub(super) sum: Sum,
    pub(super) refs: u64,
    pub(super) refs_set: u64,
    pub(super) pins_dropped: usize,
    /// An export has all that its refs need, so one that cannot be set is a failure.
    #[serde(skip)]
    pub(super) is_incomplete: bool,
}

impl Imported {
    pub(super) fn text(&self) -> String {
        let mut text = self.sum.text();
        if self.refs > 0 {
            text += &format!("\n{} of {} refs are set", self.refs_set, self.refs);
        }
        if self.pins_dropped > 0 {
            let pinned = self.pins_dropped;
            text +=
                &format!("\n{pinned} refs had a pin, which is not imported: see `weir ref pin`");
        }
        text
    }
}

impl Sum {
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
