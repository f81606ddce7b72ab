//! Read-only offline check of the Raft journal, the snapshot and the applied state, for `weir fsck`.

use std::{io, path::Path, sync::Arc};

use openraft::storage::RaftLogStorage;
use weir_core::{
    blocking::block_on,
    disk::{Disk, is_process_limit},
};
use weir_journal::{JournalError, dry_run::DryRun};

use super::{LogConfig, LogStore, snapshot::Snapshots};
use crate::{recovery::base::copy_tree, ref_store::RefStoreDirectory};

/// Checks the Raft files of a stopped node, and returns one line for each problem. The normal
/// leftovers of a crash are not reported. Set `has_run` if the node must have a journal. Blocks.
///
/// Fails if the files cannot be checked, for example because another version wrote them.
pub fn check_files(disk: Arc<dyn Disk>, has_run: bool) -> io::Result<Vec<String>> {
    let disk: Arc<dyn Disk> = Arc::new(DryRun(disk));
    let config = LogConfig::default();
    let mut damages = Vec::new();
    if has_run && disk.list(&config.journal.dir)?.is_empty() {
        damages.push("Raft journal: it is missing".to_owned());
    }
    let snapshots = Snapshots::open(Arc::clone(&disk))?;
    match LogStore::open(disk, config) {
        Ok(mut log) => {
            let purged = block_on(log.get_log_state())?.last_purged_log_id;
            if let Some(purged) = purged
                && !snapshots.has_any()?
            {
                damages.push(format!(
                    "Raft snapshot: it is missing, and the journal begins after entry {}",
                    purged.index
                ));
            }
        }
        Err(JournalError::Damaged { file, offset, what }) => damages.push(format!(
            "Raft journal: {} at offset {offset}: {what}",
            file.display()
        )),
        Err(error) => return Err(error.into()),
    }
    match snapshots.find_damage()? {
        Some(error) if error.kind() == io::ErrorKind::Unsupported || is_process_limit(&error) => {
            return Err(error);
        }
        Some(error) => damages.push(format!("Raft snapshot: {error}")),
        None => {}
    }
    Ok(damages)
}

/// Checks the applied state in `dir` as a starting node would, and also reads every ref. Returns a
/// line about its damage, if it has any. sled writes to what it opens, so this works on a copy in
/// the empty directory `scratch`. Blocks.
pub fn check_applied_state(dir: &Path, scratch: &Path) -> io::Result<Option<String>> {
    copy_tree(dir, scratch)?;
    let damage = RefStoreDirectory::open(scratch)?.find_damage()?;
    Ok(damage.map(|error| {
        format!("Applied state: {error}; the node rebuilds it from the snapshot and the journal")
    }))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use weir_core::testing::{Keep, SimDisk};

    use super::*;
    use crate::types::Vote;

    /// Returns a disk whose journal contains several votes, each written in its own batch.
    async fn voted() -> SimDisk {
        let disk = SimDisk::new();
        let mut config = LogConfig::default();
        config.journal.segment_bytes = 4 << 10;
        let mut log = LogStore::open(Arc::new(disk.clone()), config).unwrap();
        for term in 1..5 {
            log.save_vote(&Vote::new(term, 1)).await.unwrap();
        }
        disk
    }

    fn check(disk: &SimDisk, has_run: bool) -> Vec<String> {
        let before = disk.operations();
        let damages = check_files(Arc::new(disk.clone()), has_run).unwrap();
        assert_eq!(disk.operations(), before, "the check has changed the disk");
        damages
    }

    #[tokio::test]
    async fn a_power_cut_anywhere_is_no_damage() {
        let disk = voted().await;
        for at in 0..=disk.operations() {
            for keep in [Keep::Nothing, Keep::Everything, Keep::Sampled(at as u64)] {
                let damages = check(&disk.after_power_cut(at, keep), false);
                assert!(damages.is_empty(), "{at}, {keep:?}: {damages:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_damaged_or_missing_journal_and_a_damaged_snapshot_are_reported() {
        let disk = voted().await;
        let journal = Path::new("log/0000000000000001.segment");
        disk.flip_bits(journal, 57, 1).unwrap();
        disk.create_dir(Path::new("snapshots")).unwrap();
        let snapshot = disk.create(Path::new("snapshots/1.snapshot")).unwrap();
        snapshot.write_at(&[7; 100], 0).unwrap();
        let damages = check(&disk, true);
        assert_eq!(damages.len(), 2, "{damages:?}");
        assert!(damages[0].contains("1.segment at offset 40"), "{damages:?}");
        assert!(damages[1].starts_with("Raft snapshot"), "{damages:?}");
        assert_eq!(
            check(&SimDisk::new(), true),
            ["Raft journal: it is missing"]
        );
    }
}
