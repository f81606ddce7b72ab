//! `archive.json`: the id of an archive, and the one cluster that may write to it.
//!
//! Garbage collection deletes whatever its own cluster does not need. So a second cluster, such as
//! one that was restored for a drill, must only read.

use anyhow::{Context, bail, ensure};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use weir_cluster::{
    ClusterId,
    state::archive::{ArchiveConfig, ArchiveId},
    types::printable::printable,
};

use super::{
    bucket::{Bucket, BucketError},
    pack,
};

const NAME: &str = "archive.json";
const VERSION: u32 = 1;
const MAX_BYTES: usize = 4 << 10;

/// The contents of `archive.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Marker {
    weir_archive: u32,
    pub(crate) id: ArchiveId,
    cluster: String,
}

impl Marker {
    pub(crate) fn new(id: ArchiveId, cluster: ClusterId) -> Self {
        Self {
            weir_archive: VERSION,
            id,
            cluster: cluster.to_string(),
        }
    }

    pub(crate) async fn read(bucket: &Bucket) -> anyhow::Result<Option<Self>> {
        let mut stream = match bucket.get(NAME, None).await {
            Err(BucketError::NotFound(_)) => return Ok(None),
            stream => stream?,
        };
        let mut bytes = Vec::new();
        while let Some(buffer) = stream.try_next().await? {
            bytes.extend_from_slice(&buffer);
            ensure!(
                bytes.len() <= MAX_BYTES,
                "{NAME} in the bucket is not Weir's"
            );
        }
        let marker: Self = serde_json::from_slice(&bytes)
            .with_context(|| format!("{NAME} in the bucket is damaged, or is not Weir's"))?;
        ensure!(
            marker.weir_archive == VERSION,
            "the archive was written by a newer version of Weir"
        );
        Ok(Some(marker))
    }

    pub(crate) async fn write(&self, bucket: &Bucket) -> anyhow::Result<()> {
        let json = serde_json::to_vec(self)?;
        Ok(bucket.put(NAME, vec![json.into()]).await?)
    }

    pub(crate) fn is_owned_by(&self, cluster: ClusterId) -> bool {
        self.cluster == cluster.to_string()
    }

    /// The owning cluster, for messages.
    pub(crate) fn owner(&self) -> String {
        printable(&self.cluster).to_string()
    }
}

/// `true` if the bucket has anything that a new archive would delete.
pub(crate) async fn has_packs(bucket: &Bucket) -> Result<bool, BucketError> {
    Ok(!bucket.list(pack::DIRECTORY).await?.is_empty())
}

/// Fails unless this cluster may write to the bucket.
pub(super) async fn check_owner(
    bucket: &Bucket,
    config: &ArchiveConfig,
    cluster: ClusterId,
) -> anyhow::Result<()> {
    let take_over = format!("`weir archive set {} --take-over`", config.bucket.url);
    match Marker::read(bucket).await? {
        Some(marker) if marker.id != config.id => bail!("the bucket holds another archive"),
        Some(marker) if marker.is_owned_by(cluster) => Ok(()),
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
