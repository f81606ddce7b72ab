//! The report that `weir restore` prints.

use anyhow::bail;
use serde::Serialize;
use weir_auth::access::AccessChanges;
use weir_core::types::printable::{printable, shell_word};
use weir_metadata::RefKey;
use weir_monitor::status::{count_phrase, count_text};
use weir_proto::cluster::RestoreRefsResponse;

use crate::cli::{
    Output,
    shared::{backups::bases::MissingBackups, runner::Exit, terminal::note},
};

#[derive(Default, Serialize)]
pub(super) struct Report {
    pub(super) restored: u64,
    pub(super) kept: u64,
    /// Number of refs whose blobs were not checked, because they are neither pinned nor archived.
    pub(super) unchecked_refs: u64,
    pub(super) lost_pins: Vec<LostPin>,
    /// Number of refs of a release whose pin has expired.
    pub(super) ended_pins: u64,
    /// Hashes of the backup's purges that are not in force.
    pub(super) missing_purges: Vec<String>,
    /// The warning for a backup of another cluster.
    pub(super) unknown_history: Option<String>,
    #[serde(flatten)]
    pub(super) access: AccessChanges,
    pub(super) node_warnings: Vec<String>,
    /// Number of blocks from the backup that the cluster did not have.
    pub(super) restored_blocks: u64,
    /// Number of unpinned refs that were skipped because their values are blocked.
    pub(super) blocked_refs: u64,
    /// `true` if the backup was checked against a fingerprint, or against the cluster's keys.
    pub(super) authenticated: bool,
    pub(super) missing_backups: MissingBackups,
}

#[derive(Serialize)]
pub(super) struct LostPin {
    instance: String,
    uri: String,
    why: String,
}

impl Report {
    pub(super) fn add(&mut self, done: RestoreRefsResponse) {
        self.restored += done.restored;
        self.kept += done.kept;
        let lost = done.lost_pins.into_iter().map(|lost| LostPin {
            instance: lost.instance,
            uri: lost.uri,
            why: lost.why,
        });
        self.lost_pins.extend(lost);
    }

    /// Records a ref of a release that has only blocked values.
    pub(super) fn add_blocked(&mut self, RefKey { instance, uri, .. }: RefKey) {
        let why = "its value was reverted and is blocked, and the backups have no other".into();
        self.lost_pins.push(LostPin { instance, uri, why });
    }

    /// Prints the report, and fails if a pin or a part of the backup was not restored.
    pub(super) fn print(&self, output: Output) -> anyhow::Result<()> {
        for hash in &self.missing_purges {
            note(&format!(
                "The backup has a purge that is not active here: weir blob purge {}",
                shell_word(hash)
            ));
        }
        if let Some(warning) = &self.unknown_history {
            note(warning);
        }
        output.report(self.text(), self);
        let complete = self.missing_backups.check();
        if self.lost_pins.is_empty() {
            return complete;
        }
        for lost in &self.lost_pins {
            note(&format!("{}: {}", printable(&lost.uri), lost.why));
        }
        note(&format!(
            "{} not restored",
            count_phrase(self.lost_pins.len(), "pin was", "pins were")
        ));
        bail!(Exit::FAILURE)
    }

    fn text(&self) -> String {
        let restored = self.restored;
        let kept = self.kept;
        let mut text = format!(
            "{} restored, and {kept} already existed",
            count_phrase(restored, "ref was", "refs were")
        );
        if self.unchecked_refs > 0 {
            text += &format!(
                "\nThe blobs of {} were not checked. A backup has none: a ref \
                 without its blobs is a miss until a build pushes it again.",
                count_text(self.unchecked_refs, "unpinned ref")
            );
        }
        if self.restored_blocks > 0 {
            text += &format!(
                "\n{} blocked again: see `weir revert --help`",
                count_phrase(
                    self.restored_blocks,
                    "reverted value is",
                    "reverted values are"
                )
            );
        }
        if self.blocked_refs > 0 {
            text += &format!(
                "\n{} blocked",
                count_phrase(
                    self.blocked_refs,
                    "ref was left out, because its value is",
                    "refs were left out, because their values are"
                )
            );
        }
        if self.ended_pins > 0 {
            text += &format!(
                "\nThe pin of {}: see `weir ref pin`",
                count_phrase(
                    self.ended_pins,
                    "ref has expired, so it does not keep that ref",
                    "refs has expired, so it does not keep them"
                )
            );
        }
        text
    }
}

pub(super) fn warn_of_access_changes(changes: &AccessChanges) {
    let warnings = [
        (
            &changes.revoked_tokens,
            "these tokens are revoked, since the backup does not have them",
        ),
        (
            &changes.revived_tokens,
            "these tokens of the backup are valid again, even if they were revoked or replaced",
        ),
        (
            &changes.revived_issuers,
            "these token issuers are trusted again, with the keys of the backup",
        ),
        (
            &changes.regained_access,
            "the rules of the backup allow more than those that they replace",
        ),
    ];
    for (names, what) in warnings.iter().filter(|(names, _)| !names.is_empty()) {
        note(&format!("warning: {what}: {}", names.join(", ")));
    }
}
