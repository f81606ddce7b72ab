//! `weir archive set`: checks the bucket, and decides whether this cluster may use it.

use std::ops::RangeInclusive;

use tonic::Status;
use weir_cluster::{
    ClusterId,
    state::{
        ClusterVersion, Command,
        archive::{ArchiveConfig, ArchiveId, ArchiveStep, CredentialSource},
    },
};
use weir_proto::cluster::SetArchiveRequest;

use super::{failure, from_message};
use crate::{
    admin::{Admin, to_status},
    archive::{
        bucket::Bucket,
        marker::{self, Marker},
    },
};

const YEAR_SECONDS: u32 = 366 * 86_400;
const GRACE_SECONDS: RangeInclusive<u32> = 1..=YEAR_SECONDS;
const BACKUP_SECONDS: RangeInclusive<u32> = 60..=YEAR_SECONDS;

impl Admin {
    pub(in crate::admin) async fn set_archive(
        &self,
        request: SetArchiveRequest,
    ) -> Result<String, Status> {
        let mut config = from_message(request.config.clone().unwrap_or_default());
        check(&config).map_err(Status::invalid_argument)?;
        let state = self.fresh_state().await?;
        if state.version < ClusterVersion::OUTSIDE_SOURCES {
            return Err(Status::failed_precondition(
                "an archive needs `weir finalize` after the upgrade",
            ));
        }
        let bucket = Bucket::open(&config.bucket).await.map_err(failure)?;
        let found = Marker::read(&bucket).await.map_err(failure)?;
        let has_packs = marker::has_packs(&bucket).await.map_err(failure)?;
        let current = state.archive.as_ref().map(|archive| &archive.config);
        config.id = match (&found, current) {
            (Some(marker), _) => marker.id,
            // Its marker was deleted.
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
        let (cluster, url) = (self.parts.cluster, config.bucket.url.clone());
        let foreign = found.filter(|marker| !marker.is_owned_by(cluster));
        let is_known = current.is_some_and(|current| current.id == config.id);
        let message = match foreign {
            Some(marker) if !request.take_over && (request.read_only || is_known) => format!(
                "the archive at {url} is read-only here, because it belongs to cluster {}",
                marker.owner()
            ),
            Some(marker) if !request.take_over => return Err(not_owned(&marker, &url)),
            // Garbage collection would delete everything.
            Some(marker) if has_packs && !self.has_refs_in(config.id).await? => {
                return Err(not_owned(&marker, &url));
            }
            _ => claim(&bucket, &config, cluster).await?,
        };
        let step = ArchiveStep::Configure {
            config: Box::new(config),
        };
        self.propose(Command::ChangeArchive { step }).await?;
        Ok(message)
    }

    async fn has_refs_in(&self, archive: ArchiveId) -> Result<bool, Status> {
        let mut pages = self.parts.archive.pages();
        while let Some(page) = pages.next().await.map_err(to_status)? {
            if page.iter().any(|(_, found)| found.archive == Some(archive)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Writes the marker, which also proves the permission to write.
async fn claim(
    bucket: &Bucket,
    config: &ArchiveConfig,
    cluster: ClusterId,
) -> Result<String, Status> {
    let marker = Marker::new(config.id, cluster);
    marker.write(bucket).await.map_err(failure)?;
    Ok(format!(
        "pinned refs, and refs kept by a rule with archive = true, are archived in {}",
        config.bucket.url
    ))
}

fn not_owned(marker: &Marker, url: &str) -> Status {
    Status::failed_precondition(format!(
        "{url} holds the archive of cluster {}; choose another prefix or, to replace that cluster, \
         run `weir restore {url}` first and then add --take-over",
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
            "expected the absolute path of a credentials file, environment, or instance-metadata",
        ),
        _ => Ok(()),
    }
}
