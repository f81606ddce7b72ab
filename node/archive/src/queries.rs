//! Questions that admin commands have about blobs in the bucket.

use std::collections::BTreeSet;

use futures::TryStreamExt;
use weir_core::Digest;
use weir_service::sources::SourceError;
use weir_state::{ContentHash, archive::PackId};

use super::{Archive, catalog::Catalog};

/// The archive as a listing has shown it, for the checks of one command.
pub struct Snapshot<'a> {
    archive: &'a Archive,
    catalog: Catalog,
}

impl Archive {
    pub async fn snapshot(&self) -> anyhow::Result<Snapshot<'_>> {
        let catalog = self.reader.refresh().await?;
        Ok(Snapshot {
            archive: self,
            catalog,
        })
    }
}

impl Snapshot<'_> {
    /// Those of the blobs of which the bucket has no copy that can be relied on. With `is_thorough`,
    /// every copy is read, unless this node has verified it recently.
    ///
    /// Fails if a pack that cannot be read may have one of them.
    pub async fn absent(&self, blobs: &[Digest], is_thorough: bool) -> anyhow::Result<Vec<Digest>> {
        let absent = self.absent_from(&self.catalog, blobs, is_thorough).await?;
        if absent.is_empty() {
            return Ok(absent);
        }
        // A round may have written or moved them since the listing.
        let catalog = self.archive.reader.refresh().await?;
        let absent = self.absent_from(&catalog, &absent, is_thorough).await?;
        if !absent.is_empty() {
            catalog.check_whole()?;
        }
        Ok(absent)
    }

    async fn absent_from(
        &self,
        catalog: &Catalog,
        blobs: &[Digest],
        is_thorough: bool,
    ) -> anyhow::Result<Vec<Digest>> {
        let state = self.archive.state();
        let retired_at = |pack: PackId| state.archive.as_ref()?.retired.get(&pack).copied();
        let is_purged = |blob: &Digest| state.blob_purges.contains(&blob.hash);
        let is_used = |pack, blob| retired_at(pack).is_none() && !is_purged(&blob);
        let (mut doubtful, places) = catalog.find(blobs, &is_used).await?;
        if is_thorough {
            let verified = catalog.verify(places).await?;
            let bad: BTreeSet<_> = verified.damaged.union(&verified.rejected).collect();
            let is_good = |pack, blob| is_used(pack, blob) && !bad.contains(&pack);
            doubtful = catalog.missing(blobs, &is_good).await?;
        }
        // A retired pack may be a damaged one, and one that is retired as of 0 is being deleted.
        let stays = |pack, blob| retired_at(pack) != Some(0) && !is_purged(&blob);
        let mut absent = catalog.missing(&doubtful, &stays).await?;
        let gone: BTreeSet<_> = absent.iter().copied().collect();
        for blob in doubtful.into_iter().filter(|blob| !gone.contains(blob)) {
            let read = async {
                catalog
                    .open(blob)
                    .await?
                    .try_for_each(async |_| Ok(()))
                    .await
            };
            match read.await {
                Err(SourceError::NotFound(_)) => absent.push(blob),
                read => read?,
            }
        }
        Ok(absent)
    }

    /// The large blobs that have a piece with one of these hashes.
    pub async fn blobs_with_pieces(
        &self,
        hashes: &BTreeSet<ContentHash>,
    ) -> anyhow::Result<Vec<Digest>> {
        let is_named = |piece: &Digest| hashes.contains(&ContentHash(piece.hash));
        let mut blobs = Vec::new();
        for file in self.catalog.index.packs() {
            if let Some(table) = self.catalog.table(*file).await? {
                let lists = table
                    .lists
                    .iter()
                    .filter(|it| it.pieces.iter().any(is_named));
                blobs.extend(lists.map(|list| list.blob));
            }
            tokio::task::yield_now().await;
        }
        Ok(blobs)
    }
}
