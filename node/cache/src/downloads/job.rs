//! One download, from the origin into the CAS and a ref.

use weir_core::blob::{Put, REPLAY_BYTES, STREAM_BUFFER_BYTES};
use weir_listener::listen::caller::Caller;
use weir_metadata::{RefKey, RefKind, settings::downloads::Downloads};

use super::{Asset, DownloadError, DownloadParts};
use crate::{
    Error,
    origin::{Download, Downloaded, Failure, Failures},
};

/// Maximum memory for storing a downloaded file in the cluster: the bytes held for resending, and
/// the same amount in transit.
const UPLOAD_BYTES: u64 = 2 * REPLAY_BYTES as u64;

/// Everything that the outcome of a download depends on, including the headers. Callers with equal
/// jobs can share one download.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Job {
    pub(super) download: Download,
    pub(super) instance: String,
    /// Qualifiers of the ref that the download stores.
    pub(super) qualifiers: Vec<(String, String)>,
    pub(super) may_push: bool,
}

impl Job {
    pub(super) async fn run(
        &self,
        parts: &DownloadParts,
        caller: &Caller,
        settings: &Downloads,
    ) -> Result<Asset, DownloadError> {
        let downloaded = self.fetch(parts, settings).await.map_err(|failures| {
            tracing::info!(%caller, %failures, "a download failed");
            DownloadError::Origins(failures)
        })?;
        let location = downloaded.location;
        let digest = downloaded.digest;
        let expires_at = Some(parts.lease_end());
        store(parts, downloaded)
            .await
            .map_err(DownloadError::Store)?;
        tracing::info!(%caller, url = %location, %digest, "downloaded a file");
        if self.download.checksums.is_some() || (self.may_push && location.is_public()) {
            let uri = location.to_string();
            let qualifiers = self.qualifiers.clone();
            let key = RefKey::new(RefKind::Blob, &self.instance, uri, qualifiers);
            // A failure to store the ref is only logged, since the caller gets its file either way.
            if let Err(error) = parts.publisher.keep_download(caller, key, digest).await {
                tracing::warn!(url = %location, %error, "cannot store the ref of a download");
            }
        }
        Ok(Asset {
            index: location.index,
            digest,
            expires_at,
        })
    }

    /// Downloads the file, and fails if it is purged. The store would accept a purged blob but
    /// silently discard it.
    async fn fetch(
        &self,
        parts: &DownloadParts,
        settings: &Downloads,
    ) -> Result<Downloaded<'_>, Failures> {
        let Download {
            locations,
            checksums,
            space,
            ..
        } = &self.download;
        let is_purged = |hash: &[u8; 32]| {
            parts
                .settings
                .with_blob_purges(|purges| purges.contains(hash))
        };
        if let (Some(checksums), Some(first)) = (checksums, locations.first())
            && checksums.by(space.function).iter().any(is_purged)
        {
            return Err(Failures::of(first, Failure::Purged));
        }
        let downloaded = parts.downloader.download(&self.download, settings).await?;
        if is_purged(&downloaded.digest.hash) {
            Err(Failures::of(downloaded.location, Failure::Purged))
        } else {
            Ok(downloaded)
        }
    }
}

async fn store(parts: &DownloadParts, downloaded: Downloaded<'_>) -> Result<(), Error> {
    let blobs = &parts.blobs;
    let Downloaded { digest, file, .. } = downloaded;
    blobs.check_size(digest)?;
    let memory = blobs.limits.transfers.for_the_node();
    let _memory = memory.acquire(digest.size.min(UPLOAD_BYTES)).await?;
    let Put::Upload(mut upload) = blobs.store.put(digest).await? else {
        return Ok(());
    };
    for offset in (0..digest.size).step_by(STREAM_BUFFER_BYTES) {
        let len = (digest.size - offset).min(STREAM_BUFFER_BYTES as u64);
        let block = file.read(offset, len as usize).await;
        let block = block.map_err(|error| weir_core::Error::io("read a temporary file", error))?;
        upload.write(block).await?;
    }
    Ok(upload.commit().await?)
}
