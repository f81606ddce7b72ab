//! The archive in the status document (`weir archive status --json`).

use serde::{Deserialize, Serialize};
use weir_core::types::printable::printable;
use weir_metadata::{ClusterState, archive::DEFAULT_SCRUB_BYTES};

use super::{bytes_text, count_text, duration_text};

/// Time after which a waiting ref or a late backup is a problem, rather than work in progress.
const OVERDUE_SECONDS: u64 = 15 * 60;

/// The archive's options, and the latest report of the node that writes it. Times are Unix
/// seconds, 0 for never.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchiveStatus {
    pub url: String,
    /// URL of the S3 service, or `None` for Amazon S3.
    pub endpoint: Option<String>,
    pub region: String,
    /// Source of the credentials: `environment`, `instance-metadata`, `web-identity`, `container`,
    /// or the path of a file.
    pub credentials: String,
    /// Name of the profile in the credentials file.
    pub profile: Option<String>,
    pub grace_seconds: u64,
    pub backup_seconds: u64,
    pub archived_refs: u64,
    /// Number of refs that should be archived but are not yet.
    pub waiting_refs: u64,
    pub waiting_since: u64,
    /// Time from `waiting_since` until now.
    pub waiting_seconds: u64,
    /// Number of archived refs with a blob that is neither in the bucket nor on the nodes.
    pub damaged_refs: u64,
    /// Number of packs in the bucket, including retired ones, and their total size.
    pub packs: u64,
    pub pack_bytes: u64,
    /// Number of retired packs, which are deleted after the grace period.
    pub retired_packs: u64,
    pub backup_at: u64,
    /// Time from `backup_at` until now.
    pub(crate) backup_age_seconds: Option<u64>,
    /// Time of the last garbage collection.
    pub collected_at: u64,
    /// Number of the last purge whose blobs are gone from the bucket.
    pub erased_purge: u64,
    /// `true` if the blobs of a later purge may still be in the bucket.
    pub purge_pending: bool,
    /// Number of the last request for a full round that has been served.
    pub covered: u64,
    /// The reason why the last round failed, if it did.
    pub error: Option<String>,
    /// Description of the purged data that the bucket still holds, and why.
    pub purge_remains: Option<String>,
    /// The reason why the last garbage collection left garbage in the bucket, if it did.
    pub undeleted: Option<String>,
    /// Bytes that the scrub reads per day.
    pub scrub_bytes: u64,
    /// Time at which the scrub last read a pack.
    pub scrubbed_at: u64,
    /// Fingerprint of the key that signs backups, or `None` while the cluster has none.
    pub fingerprint: Option<String>,
    /// Backups that were edited or damaged, and that no operator has acknowledged.
    pub altered_backups: Vec<String>,
}

impl ArchiveStatus {
    /// Returns the archive's status at the Unix time `now`, or `None` if the cluster has no
    /// archive.
    pub fn of(state: &ClusterState, now: u64) -> Option<Self> {
        let archive = state.archive.as_ref()?;
        let bucket = &archive.config.bucket;
        let progress = &archive.progress;
        let age = |at: u64| (at > 0).then(|| now.saturating_sub(at));
        Some(Self {
            url: bucket.url.clone(),
            endpoint: bucket.endpoint.clone(),
            region: bucket.region.clone(),
            credentials: bucket.credentials.name().into(),
            profile: bucket.credentials.profile().map(str::to_owned),
            grace_seconds: archive.config.grace_seconds.into(),
            backup_seconds: archive.config.backup_seconds.into(),
            archived_refs: progress.archived_refs,
            waiting_refs: progress.waiting_refs,
            waiting_since: progress.waiting_since,
            waiting_seconds: age(progress.waiting_since).unwrap_or_default(),
            damaged_refs: progress.damaged_refs,
            packs: progress.packs,
            pack_bytes: progress.pack_bytes,
            retired_packs: archive.retired.len() as u64,
            backup_at: progress.backup_at,
            backup_age_seconds: age(progress.backup_at),
            collected_at: progress.collected_at,
            erased_purge: progress.erased_purge,
            purge_pending: progress.erased_purge < state.blob_purges.latest(),
            covered: progress.covered,
            error: progress.error.clone(),
            purge_remains: progress
                .remains_of(state.blob_purges.latest())
                .map(String::from),
            undeleted: progress.undeleted.clone(),
            scrub_bytes: archive.config.scrub_bytes.unwrap_or(DEFAULT_SCRUB_BYTES),
            scrubbed_at: archive.scrubbed.map_or(0, |position| position.at),
            fingerprint: (archive.signing.as_ref()).map(|signing| signing.trust.signer.to_string()),
            altered_backups: (archive.signing.iter())
                .flat_map(|signing| signing.unacknowledged().cloned())
                .collect(),
        })
    }

    /// Returns the archive's line in `weir status`.
    pub(super) fn line(&self) -> String {
        format!("archive {} · {}", self.url, self.facts().join(" · "))
    }

    pub fn facts(&self) -> Vec<String> {
        let archived = format!("{} archived", refs_text(self.archived_refs));
        let waiting = (self.waiting_refs > 0).then(|| self.waiting_text());
        let backup = match self.backup_age_seconds {
            Some(age) => format!("last backup {} ago", duration_text(age)),
            None => "no backup yet".into(),
        };
        let rest = [bytes_text(self.pack_bytes), backup];
        [archived].into_iter().chain(waiting).chain(rest).collect()
    }

    /// Returns the problems that need an operator's attention. They make the cluster degraded, but
    /// it keeps serving.
    pub fn troubles(&self) -> Vec<String> {
        let error = self.error.as_deref().map(printable);
        let mut lines = Vec::from_iter(error.map(String::from));
        if self.damaged_refs > 0 {
            let refs = refs_text(self.damaged_refs);
            lines.push(format!(
                "blobs of {refs} are lost; see `weir archive verify`"
            ));
        }
        if let Some(name) = self.altered_backups.last() {
            lines.push(format!(
                "the bucket has {}, such as {}; see `weir archive verify`",
                count_text(self.altered_backups.len(), "edited or damaged backup"),
                printable(name)
            ));
        }
        if self.waiting_refs > 0 && self.waiting_seconds >= OVERDUE_SECONDS {
            lines.push(self.waiting_text());
        }
        let late = self.backup_seconds.saturating_add(OVERDUE_SECONDS);
        if let Some(age) = self.backup_age_seconds.filter(|age| *age >= late) {
            lines.push(format!("the last backup is {} old", duration_text(age)));
        }
        if self.purge_pending {
            let reason = self
                .purge_remains
                .as_deref()
                .map(|reason| format!(": {}", printable(reason)));
            let reason = reason.unwrap_or_default();
            lines.push(format!(
                "purged blobs are not yet erased from the bucket{reason}"
            ));
        }
        lines
            .iter()
            .map(|line| format!("archive: {line}"))
            .collect()
    }

    fn waiting_text(&self) -> String {
        let time = duration_text(self.waiting_seconds);
        format!("{} waiting for {time}", refs_text(self.waiting_refs))
    }
}

fn refs_text(count: u64) -> String {
    count_text(count, "ref")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_in_progress_is_a_problem_only_once_it_is_overdue() {
        let after = |seconds| ArchiveStatus {
            waiting_refs: 2,
            waiting_seconds: seconds,
            backup_seconds: 3_600,
            backup_age_seconds: Some(3_600 + seconds),
            ..ArchiveStatus::default()
        };
        assert_eq!(after(OVERDUE_SECONDS - 1).troubles(), [""; 0]);
        let expected = [
            "archive: 2 refs waiting for 15m",
            "archive: the last backup is 1h 15m old",
        ];
        assert_eq!(after(OVERDUE_SECONDS).troubles(), expected);
    }
}
