//! Queries about blobs in the bucket, for admin commands.

use std::collections::BTreeSet;

use futures::TryStreamExt;
use weir_cache::sources::SourceError;
use weir_core::Digest;
use weir_metadata::{ContentHash, archive::PackId};

use super::{Archive, catalog::Catalog};

/// The archive's state as of one listing, used for all checks of one command.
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
    /// Returns the blobs that have no reliable copy in the bucket. If `is_thorough` is set, every
    /// copy is read, unless this node has verified it recently.
    ///
    /// Fails if a pack that cannot be read may contain one of these blobs.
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
        let (mut unconfirmed, places) = catalog.find(blobs, &is_used).await?;
        if is_thorough {
            let verified = catalog.verify(places).await?;
            let bad: BTreeSet<_> = verified.damaged.union(&verified.rejected).collect();
            let is_good = |pack, blob| is_used(pack, blob) && !bad.contains(&pack);
            unconfirmed = catalog.missing(blobs, &is_good).await?;
        }
        // Read copies in retired packs, as those may be damaged. A pack with the retirement time 0
        // is being deleted.
        let stays = |pack, blob| retired_at(pack) != Some(0) && !is_purged(&blob);
        let mut absent = catalog.missing(&unconfirmed, &stays).await?;
        let gone: BTreeSet<_> = absent.iter().copied().collect();
        for blob in unconfirmed.into_iter().filter(|blob| !gone.contains(blob)) {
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

    /// Returns the large blobs that have a piece with one of these hashes.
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
                    .filter(|list| list.pieces.iter().any(is_named));
                blobs.extend(lists.map(|list| list.blob));
            }
            tokio::task::yield_now().await;
        }
        Ok(blobs)
    }
}
