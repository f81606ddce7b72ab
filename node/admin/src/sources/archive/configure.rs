//! `weir archive set`: checks the bucket, and decides whether this cluster may use it.

use std::ops::RangeInclusive;

use tonic::Status;
use weir_archive::{
    backups,
    bucket::Bucket,
    keys::Inherit,
    marker::{self, Marker},
};
use weir_core::types::printable::shell_word;
use weir_metadata::{
    ClusterState, Command,
    archive::{ArchiveConfig, ArchiveId, ArchiveStep, CredentialSource, signing::Fingerprint},
};
use weir_proto::cluster::SetArchiveRequest;

use super::{failure, from_message};
use crate::{guard::Guard, sources::Sources, to_status};

const YEAR_SECONDS: u32 = 366 * 86_400;
const GRACE_SECONDS: RangeInclusive<u32> = 1..=YEAR_SECONDS;
const BACKUP_SECONDS: RangeInclusive<u32> = 60..=YEAR_SECONDS;

/// A change of the archive that has been checked against the bucket, but not yet made.
pub(crate) struct ArchiveChange {
    request: SetArchiveRequest,
    config: ArchiveConfig,
    bucket: Bucket,
    found: Option<Marker>,
    /// Sequence number of the newest backup that `--discard-later-history` discards.
    discarded: Option<u64>,
    /// `true` if the cluster may only read its own archive for now, because the check of the
    /// backups found later history or did not complete.
    awaits_merge: bool,
}

impl ArchiveChange {
    pub(crate) fn command(&self) -> Command {
        let config = Box::new(self.config.clone());
        let step = ArchiveStep::Configure { config };
        Command::ChangeArchive { step }
    }
}

impl Sources {
    pub(crate) async fn set_archive(
        &self,
        request: SetArchiveRequest,
        guard: &Guard,
    ) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        let change = self.archive_change(&state, request).await?;
        if let Some(preview) = guard.check(&state, &change.command())? {
            return Ok(preview);
        }
        let mut warnings = Vec::new();
        let mut message = self.commit_archive(&state, change, &mut warnings).await?;
        message.extend(
            warnings
                .iter()
                .map(|warning| format!("\nwarning: {warning}")),
        );
        Ok(message)
    }

    /// Validates the options, and reads the bucket to decide whether this cluster may use it.
    pub(crate) async fn archive_change(
        &self,
        state: &ClusterState,
        request: SetArchiveRequest,
    ) -> Result<ArchiveChange, Status> {
        let mut config = from_message(request.config.clone().unwrap_or_default());
        check(&config).map_err(Status::invalid_argument)?;
        let bucket = Bucket::open(&config.bucket).await.map_err(failure)?;
        let found = Marker::read(&bucket).await.map_err(failure)?;
        let has_packs = marker::has_packs(&bucket).await.map_err(failure)?;
        let current = state.archive.as_ref().map(|archive| &archive.config);
        config.id = match (&found, current) {
            (Some(marker), _) => marker.id,
            // The archive's marker object was deleted.
            (None, Some(current))
                if request.take_over && current.bucket.url == config.bucket.url =>
            {
                current.id
            }
            (None, _) if has_packs => {
                return Err(Status::failed_precondition(
                    "this prefix has packs but no archive.json; choose an empty prefix or, if it \
                     is this cluster's archive, add --take-over",
                ));
            }
            (None, _) => ArchiveId(rand::random_range(1..=u32::MAX)),
        };
        if let Some(current) = current.filter(|current| current.id != config.id)
            && self.has_refs_in(current.id).await?
        {
            return Err(Status::failed_precondition(format!(
                "refs are archived in {}, and this is not that archive or a copy of it; run `weir \
                 archive remove` first or, if its archive.json was deleted, add --take-over",
                current.bucket.url
            )));
        }
        let cluster = self.cluster.id;
        let url = config.bucket.url.clone();
        let foreign = found.as_ref().filter(|marker| !marker.is_owned_by(cluster));
        let is_known = current.is_some_and(|current| current.id == config.id);
        let mut discarded = None;
        let mut awaits_merge = false;
        if let Some(marker) = foreign.filter(|_| !request.take_over) {
            let may_read = request.read_only || is_known;
            if !may_read || request.discard_later_history || request.new_key {
                return Err(not_owned(&bucket, marker, &url).await);
            }
        } else if request.discard_later_history {
            let backups = backups::list(&bucket).await.map_err(failure)?;
            discarded = backups.first().map(|newest| newest.id.sequence);
        } else if (request.take_over || !is_known)
            && let Err(rejection) = self.check_take_over(&bucket, &config, has_packs).await
        {
            // A restore needs the archive's blobs to merge later history. Every round compares the
            // backups again, so no pack or backup is written or deleted before they are merged.
            awaits_merge = request.read_only
                && found
                    .as_ref()
                    .is_some_and(|marker| marker.is_owned_by(cluster))
                && !backups::list(&bucket).await.map_err(failure)?.is_empty();
            if !awaits_merge {
                return Err(rejection);
            }
        }
        Ok(ArchiveChange {
            request,
            config,
            bucket,
            found,
            discarded,
            awaits_merge,
        })
    }

    /// Claims the bucket, and only then changes the cluster. `state` is the one that was checked.
    pub(crate) async fn commit_archive(
        &self,
        state: &ClusterState,
        change: ArchiveChange,
        warnings: &mut Vec<String>,
    ) -> Result<String, Status> {
        let command = change.command();
        let ArchiveChange {
            request,
            config,
            bucket,
            found,
            discarded,
            awaits_merge,
        } = change;
        let cluster = self.cluster.id;
        let url = &config.bucket.url;
        let foreign = found.as_ref().filter(|marker| !marker.is_owned_by(cluster));
        if let Some(marker) = foreign.filter(|_| !request.take_over) {
            self.cluster.propose(command).await?;
            return Ok(format!(
                "the archive at {url} is read-only here, because it belongs to cluster {}",
                marker.owner()
            ));
        }
        // Writing the marker also proves the permission to write.
        let claimed = Marker::claim(&bucket, found.as_ref(), config.id, state);
        warnings.extend(claimed.await.map_err(failure)?);
        self.cluster.propose(command).await?;
        let mut message = if awaits_merge {
            format!(
                "the archive at {url} may have later history, and is read-only until that is \
                 merged or ruled out"
            )
        } else {
            format!(
                "pinned refs, and refs kept by a rule with archive = true, are archived in {url}"
            )
        };
        let inherit = if foreign.is_some() && !request.discard_later_history {
            Inherit::LaterHistory
        } else {
            Inherit::Nothing
        };
        let key = self
            .archive
            .establish_key(&bucket, inherit, request.new_key);
        message += &fingerprint_text(state, &key.await.map_err(failure)?);
        let settle = discarded.map(|sequence| ArchiveStep::Settle { sequence });
        let request = discarded.map(|_| ArchiveStep::Request);
        for step in settle.into_iter().chain(request) {
            self.cluster
                .propose(Command::ChangeArchive { step })
                .await?;
        }
        Ok(message)
    }

    /// Fails if this cluster's garbage collection would delete refs that it has never seen.
    async fn check_take_over(
        &self,
        bucket: &Bucket,
        config: &ArchiveConfig,
        has_packs: bool,
    ) -> Result<(), Status> {
        let history = self.archive.check_history(bucket, config).await;
        if history.map_err(failure)?.0.is_empty()
            && has_packs
            && !self.has_refs_in(config.id).await?
        {
            return Err(Status::failed_precondition(
                "the bucket has packs but no backup, so it may have later history than this \
                 cluster; to discard those packs, add --discard-later-history",
            ));
        }
        Ok(())
    }

    async fn has_refs_in(&self, archive: ArchiveId) -> Result<bool, Status> {
        let mut pages = self.archive.pages();
        while let Some(page) = pages.next().await.map_err(to_status)? {
            if page.iter().any(|(_, found)| found.archive == Some(archive)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns the message that tells the operator which fingerprint to save. `before` is the state
/// before the command.
fn fingerprint_text(before: &ClusterState, fingerprint: &Fingerprint) -> String {
    let advice = match before
        .archive
        .as_ref()
        .and_then(|archive| archive.signing.as_ref())
    {
        Some(known) if known.trust.signer == *fingerprint => "It has not changed",
        Some(_) => "It is new: keep it in place of the previous one",
        None => {
            "Keep it outside the cluster and the bucket, and pass it to restores as --fingerprint"
        }
    };
    format!(". Backups are signed, and the fingerprint is {fingerprint}. {advice}")
}

async fn not_owned(bucket: &Bucket, marker: &Marker, url: &str) -> Status {
    // The owner may have been lost before its first backup.
    let steps = match backups::list(bucket).await {
        Ok(backups) if backups.is_empty() => "add --take-over".into(),
        Ok(_) => format!(
            "run `weir restore {}` first and then add --take-over",
            shell_word(url)
        ),
        Err(error) => return failure(error),
    };
    Status::failed_precondition(format!(
        "{url} holds the archive of cluster {}; choose another prefix or, to replace that cluster, \
         {steps}",
        marker.owner()
    ))
}

fn check(config: &ArchiveConfig) -> Result<(), &'static str> {
    if !GRACE_SECONDS.contains(&config.grace_seconds) {
        return Err("expected a grace period from 1s to 1y");
    }
    if !BACKUP_SECONDS.contains(&config.backup_seconds) {
        return Err("expected a backup interval from 1min to 1y");
    }
    match &config.bucket.credentials {
        CredentialSource::File { path, .. } if !path.starts_with('/') => Err(
            "expected the absolute path of a credentials file, environment, instance-metadata, \
             web-identity or container",
        ),
        _ => Ok(()),
    }
}
