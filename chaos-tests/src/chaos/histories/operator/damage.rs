//! Damage to packs, backups and the blobs of nodes.

use std::{fs, os::unix::fs::FileExt};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;

use super::{Operator, TIMEOUT, search::search};
use crate::{
    chaos::histories::{
        model::Outcome,
        releases::{File, Release, Releases},
    },
    harness::{support::contains, wait::eventually},
    workloads::load::content::Digest,
};

/// The offset of the corrupted byte from the start of its file. The marker before it stays intact.
const DAMAGE_OFFSET: u64 = 100;

/// The layout of a pack's table (docs/formats.md). The header ends with the number of rows.
const MAGIC: &[u8] = b"weirpack\x01";
const HEADER_BYTES: usize = 21;
const ROW_BYTES: usize = 50;

pub(super) enum PackDamage {
    Flip,
    Truncate,
    Delete,
}

impl Operator {
    /// Damages a pack that contains a small file, and reports the releases that may need the
    /// damaged data.
    pub(super) fn damage_pack(&self, file: File, damage: PackDamage) -> Result<Outcome> {
        let Some(found) = search(&self.download_packs()?, [file])?.pop() else {
            return Ok(Outcome::failed_if(true));
        };
        let name = found.path.file_name().context("a pack has a name")?;
        let name = format!("packs/{}", name.display());
        let mut pack = fs::read(&found.path)?;
        let all: Releases = Release::all().collect();
        let lost = match damage {
            PackDamage::Flip => {
                pack[usize::try_from(found.offset + DAMAGE_OFFSET)?] ^= 1;
                self.bucket.write(&name, &pack)?;
                file.releases()
            }
            PackDamage::Truncate => {
                self.bucket.write(&name, &pack[..pack.len() - 1])?;
                releases_needing_last_entry(&pack)?.unwrap_or(all)
            }
            PackDamage::Delete => {
                self.bucket.delete(&name)?;
                all
            }
        };
        fs::remove_file(found.path)?;
        Ok(Outcome {
            lost,
            ..Outcome::default()
        })
    }

    pub(super) fn truncate_backup(&self) -> Result<()> {
        // The cluster may write a newer backup and delete the listed one.
        let (name, backup) = eventually("the newest backup", TIMEOUT, || {
            let (name, _) = self.bucket.list("backups/")?.pop().context("no backup")?;
            let backup = self.bucket.read(&name)?;
            Ok((name, backup))
        })?;
        self.bucket.write(&name, &backup[..backup.len() / 2])
    }

    pub(super) fn rot(&mut self, release: Release) -> Result<()> {
        self.settle()?;
        for node in &self.members {
            let blobs = self.fleet.node(*node).data().join("blobs");
            for found in search(&blobs, [release.own_file()])? {
                // The node may have compacted the segment since the search.
                if let Ok(segment) = fs::File::options().write(true).open(found.path) {
                    let damaged = !release.own_file().bytes()[DAMAGE_OFFSET as usize];
                    segment.write_all_at(&[damaged], found.offset + DAMAGE_OFFSET)?;
                }
            }
        }
        // Until a node has noticed the damage, it does not accept the blob again.
        let response = self.run(&["scrub", "--now", "--wait"])?;
        ensure!(response.code != Some(2), "{}", response.text);
        Ok(())
    }
}

/// Returns the releases that need the last entry of a pack. Returns `None` if the entry is a chunk,
/// a manifest or a blob from BuildStream, because their digests are not known here.
fn releases_needing_last_entry(pack: &[u8]) -> Result<Option<Releases>> {
    ensure!(pack.starts_with(MAGIC), "the pack has an unknown format");
    let rows = u32::from_be_bytes(pack[HEADER_BYTES - 4..HEADER_BYTES].try_into()?) as usize;
    let row = &pack[HEADER_BYTES + (rows - 1) * ROW_BYTES..][..ROW_BYTES];
    // The file of zeros is also a chunk of other files.
    let is_last = |blob: &Bytes| blob.len() < 1 << 20 && contains(row, &Digest::of(blob).hash);
    let needing: Releases = Release::all()
        .filter(|release| {
            release
                .builds()
                .any(|build| release.artifact(build).blobs().any(is_last))
        })
        .collect();
    Ok((!needing.is_empty()).then_some(needing))
}
