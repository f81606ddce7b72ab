//! `archive.json`: the id of an archive, and the one cluster that may write to it.
//!
//! Garbage collection deletes whatever its own cluster does not need. So a second cluster, such as
//! one that was restored for a drill, must only read.

use std::future::ready;

use anyhow::{Context, bail, ensure};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use weir_core::{
    ClusterId,
    types::printable::{printable, shell_word},
};
use weir_metadata::{
    ClusterState,
    archive::{ArchiveConfig, ArchiveId},
};

use super::{
    bucket::{Bucket, BucketError, Replaces},
    pack,
    probe::try_all_requests,
};

const NAME: &str = "archive.json";
/// Current version of the marker. Version 2 means that backups have sequence numbers. Weir releases
/// that cannot read those must not collect garbage.
const VERSION: u32 = 2;
const MAX_BYTES: usize = 4 << 10;

/// The contents of `archive.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Marker {
    weir_archive: u32,
    pub id: ArchiveId,
    cluster: String,
    /// ETag of the object from which this marker was read.
    #[serde(skip)]
    e_tag: Option<String>,
}

impl Marker {
    pub async fn read(bucket: &Bucket) -> anyhow::Result<Option<Self>> {
        let (mut stream, replaces) = match bucket.get_for_update(NAME).await {
            Err(BucketError::NotFound(_)) => return Ok(None),
            opened => opened?,
        };
        let mut bytes = Vec::new();
        while let Some(buffer) = stream.try_next().await? {
            bytes.extend_from_slice(&buffer);
            ensure!(
                bytes.len() <= MAX_BYTES,
                "{NAME} in the bucket is not Weir's"
            );
        }
        let mut marker: Self = serde_json::from_slice(&bytes)
            .with_context(|| format!("{NAME} in the bucket is damaged, or is not Weir's"))?;
        ensure!(
            marker.weir_archive <= VERSION,
            "the archive was written by a newer version of Weir"
        );
        if let Replaces::Object(e_tag) = replaces {
            marker.e_tag = e_tag;
        }
        Ok(Some(marker))
    }

    /// Makes this cluster the owner of the archive. Fails if the marker has changed since it was
    /// read as `found`, or if the bucket fails a request that an owner needs. Returns warnings
    /// about failed requests that the archive can work without.
    pub async fn claim(
        bucket: &Bucket,
        found: Option<&Self>,
        id: ArchiveId,
        state: &ClusterState,
    ) -> anyhow::Result<Vec<String>> {
        let warnings = try_all_requests(bucket).await?;
        Self::write(bucket, found, id, state).await?;
        Ok(warnings)
    }

    async fn write(
        bucket: &Bucket,
        found: Option<&Self>,
        id: ArchiveId,
        state: &ClusterState,
    ) -> anyhow::Result<()> {
        let cluster = state.cluster.context("there is no cluster yet")?;
        let marker = Self {
            weir_archive: VERSION,
            id,
            cluster: cluster.to_string(),
            e_tag: None,
        };
        let replaces = found.map_or(Replaces::Nothing, |marker| {
            Replaces::Object(marker.e_tag.clone())
        });
        let json = serde_json::to_vec(&marker)?;
        bucket.put_if(NAME, json.into(), replaces).await?;
        let now = Self::read(bucket).await?;
        ensure!(
            now.is_some_and(|now| Self { e_tag: None, ..now } == marker),
            "another cluster has claimed the archive meanwhile"
        );
        Ok(())
    }

    pub fn is_owned_by(&self, cluster: ClusterId) -> bool {
        self.cluster == cluster.to_string()
    }

    /// Returns the id of the owning cluster, for messages.
    pub fn owner(&self) -> String {
        printable(&self.cluster).to_string()
    }
}

/// `true` if the bucket has anything that a new archive would delete.
pub async fn has_packs(bucket: &Bucket) -> Result<bool, BucketError> {
    Ok(!bucket.list(pack::DIRECTORY).await?.is_empty())
}

/// Fails unless the bucket lets this node read objects.
pub(super) async fn probe(bucket: &Bucket) -> Result<(), BucketError> {
    match bucket.get(NAME, None).await {
        Ok(stream) => stream.try_for_each(|_| ready(Ok(()))).await,
        Err(BucketError::NotFound(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Fails unless this cluster may write to the bucket. Brings the marker's version up to date.
pub(super) async fn check_owner(
    bucket: &Bucket,
    config: &ArchiveConfig,
    state: &ClusterState,
) -> anyhow::Result<()> {
    let cluster = state.cluster.context("there is no cluster yet")?;
    let take_over = format!(
        "`weir archive set {} --take-over`",
        shell_word(&config.bucket.url)
    );
    match Marker::read(bucket).await? {
        Some(marker) if marker.id != config.id => bail!("the bucket holds another archive"),
        Some(marker) if marker.is_owned_by(cluster) && marker.weir_archive == VERSION => Ok(()),
        Some(marker) if marker.is_owned_by(cluster) => {
            Marker::write(bucket, Some(&marker), config.id, state).await
        }
        Some(marker) => bail!(
            "the archive is read-only, because it belongs to cluster {}; if that cluster is gone, \
             run {take_over}",
            marker.owner()
        ),
        None => bail!(
            "{NAME} is missing from the bucket; remove any lifecycle rule, then run {take_over}"
        ),
    }
}
