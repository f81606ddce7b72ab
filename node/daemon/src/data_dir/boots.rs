//! The boot log of a node (`boot.json`), which distinguishes its data directory from an outdated
//! copy.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use weir_core::{
    ClusterId,
    clock::unix_now,
    disk::{RealDisk, replace_file},
};
use weir_metadata::{ClusterVersion, membership::Start};
use weir_raft::CatchUp;

use super::{DataDir, DataDirError, FORMAT, failed_in};

pub(crate) const BOOTS_FILE: &str = "boot.json";

/// The boot log, which identifies each start of a node by a unique number. Each number is written
/// to disk before it is announced to other nodes, so a copy of the directory made before that start
/// can be recognized as outdated.
#[derive(Debug)]
pub(crate) struct Boots {
    path: PathBuf,
    stored: BootFile,
    start: Start,
}

/// The content of `boot.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct BootFile {
    format: u32,
    /// ID of the last boot that the cluster has acknowledged, or 0 before the first.
    announced: u64,
    /// IDs of the recent boots, oldest first.
    boots: Vec<u64>,
    /// Set while the node must not vote. It is stored here so that deleting `raft/` does not clear
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    catch_up: Option<CatchUp>,
    /// The successor cluster, once the node has learned that its cluster was recovered without it.
    /// The node then no longer starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    recovered_as: Option<ClusterId>,
    /// ID of the last boot at which the applied state was found to be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    state_lost_at: Option<u64>,
    /// The newest cluster version of the last program that ran, and the Unix time since which it has.
    /// Release 1.4.0 drops this field, so a rollback starts the time again.
    #[serde(default)]
    release: Option<(ClusterVersion, u64)>,
}

/// A summary of the boot log of a stopped node.
#[derive(Clone, Copy)]
pub struct BootRecord {
    pub has_started: bool,
    pub may_vote: bool,
}

impl DataDir {
    /// Reads the boot log. A node whose boot log is damaged must not vote.
    #[must_use]
    pub fn boot_record(&self) -> BootRecord {
        let file = self.path.join(BOOTS_FILE);
        let text = fs::read(&file).ok();
        let stored = text.and_then(|text| read_boots(&file, &text).ok());
        BootRecord {
            has_started: file.exists(),
            may_vote: stored
                .is_some_and(|file| file.catch_up.is_none() && file.recovered_as.is_none()),
        }
    }

    /// Records a new boot of the node. Its ID is on disk when this returns.
    pub(crate) fn begin_boot(&self) -> Result<Boots, DataDirError> {
        let file = self.path.join(BOOTS_FILE);
        let mut stored = match fs::read(&file) {
            Ok(text) => read_boots(&file, &text)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BootFile::default(),
            Err(source) => return Err(failed_in(&self.path, &file, source)),
        };
        if let Some(successor) = stored.recovered_as {
            let path = self.path.clone();
            return Err(DataDirError::Recovered { path, successor });
        }
        stored.format = FORMAT;
        let since = match stored.release {
            Some((ClusterVersion::NEWEST, since)) => since.min(unix_now()),
            _ => unix_now(),
        };
        stored.release = Some((ClusterVersion::NEWEST, since));
        let known_boots = stored.known();
        let boot = stored.add_boot();
        let boots = Boots {
            path: self.path.clone(),
            stored,
            start: Start {
                boot,
                known_boots,
                last_log_index: 0,
            },
        };
        boots.write()?;
        Ok(boots)
    }
}

impl Boots {
    /// Returns the current boot, as it is announced to the cluster.
    #[must_use]
    pub(crate) fn start(&self) -> &Start {
        &self.start
    }

    /// Returns the Unix time since which the node has run no other release than this one.
    pub(crate) fn upgraded_at(&self) -> u64 {
        self.stored
            .release
            .map_or_else(unix_now, |(_, since)| since)
    }

    /// Records that the cluster has acknowledged the current boot. This call blocks.
    pub(crate) fn announced(&mut self) -> Result<(), DataDirError> {
        self.stored.announced = self.start.boot;
        self.write()
    }

    /// Returns `true` if the cluster has acknowledged any boot, which means that the node has had a
    /// Raft log.
    #[must_use]
    pub(crate) fn has_taken_part(&self) -> bool {
        self.stored.announced != 0
    }

    /// Records that the applied state was missing at this boot. This call blocks.
    pub(crate) fn record_lost_state(&mut self) -> Result<(), DataDirError> {
        self.stored.state_lost_at = Some(self.start.boot);
        self.write()
    }

    /// Returns the boots from the last loss of the applied state onwards, or `None` if no loss is
    /// recorded.
    pub(crate) fn since_lost_state(&self) -> Option<&[u64]> {
        let boots = &self.stored.boots;
        let lost_at = self.stored.state_lost_at?;
        // If that boot is no longer listed, all those that are came after it.
        let first = boots.iter().position(|boot| *boot == lost_at);
        Some(&boots[first.unwrap_or(0)..])
    }

    /// Returns the reason why the node must catch up before it votes, if any.
    #[must_use]
    pub(crate) fn catch_up(&self) -> Option<CatchUp> {
        self.stored.catch_up
    }

    /// Records or clears the reason why the node must catch up before it votes. This call blocks.
    pub(crate) fn set_catch_up(&mut self, catch_up: Option<CatchUp>) -> Result<(), DataDirError> {
        if std::mem::replace(&mut self.stored.catch_up, catch_up) == catch_up {
            Ok(())
        } else {
            self.write()
        }
    }

    /// Records that the cluster was recovered without this node, and returns the corresponding
    /// error. This call blocks.
    pub(crate) fn recovered_as(&mut self, successor: ClusterId) -> DataDirError {
        self.stored.recovered_as = Some(successor);
        if let Err(error) = self.write() {
            tracing::error!(%error, "cannot record the recovery; do not start this node again");
        }
        let path = self.path.clone();
        DataDirError::Recovered { path, successor }
    }

    fn write(&self) -> Result<(), DataDirError> {
        let fail = |source| failed_in(&self.path, &self.path.join(BOOTS_FILE), source);
        let mut text = serde_json::to_vec(&self.stored).map_err(|error| fail(error.into()))?;
        text.push(b'\n');
        replace_file(&RealDisk::new(&self.path), Path::new(BOOTS_FILE), &text).map_err(fail)
    }
}

impl BootFile {
    /// Adds a boot and returns its ID.
    ///
    /// Any boot since the last acknowledged one may be the one that the cluster has recorded, so
    /// none of them is forgotten. When a crash loop has filled the list with them, the last ID is
    /// used again.
    fn add_boot(&mut self) -> u64 {
        let announced = self.boots.iter().position(|boot| *boot == self.announced);
        let acknowledged = announced.map_or(0, |place| place + 1);
        let boot = Start::next_boot(&self.boots[..acknowledged], rand::random());
        if self.boots.len() >= Start::MAX_KNOWN_BOOTS {
            if acknowledged <= 1 {
                return self.boots[self.boots.len() - 1];
            }
            self.boots.remove(0);
        }
        self.boots.push(boot);
        boot
    }

    fn known(&self) -> Vec<u64> {
        let mut known = self.boots.clone();
        if self.announced != 0 && !known.contains(&self.announced) {
            known.push(self.announced);
        }
        known
    }
}

fn read_boots(file: &Path, text: &[u8]) -> Result<BootFile, DataDirError> {
    let unreadable = |cause: String| DataDirError::UnreadableBoots {
        path: file.to_owned(),
        cause,
    };
    let stored: BootFile =
        serde_json::from_slice(text).map_err(|error| unreadable(error.to_string()))?;
    if stored.format != FORMAT {
        return Err(DataDirError::OtherFormat {
            path: file.to_owned(),
            found: stored.format,
        });
    }
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use weir_auth::tls::ClusterCa;
    use weir_core::{ClusterId, NodeId};

    use super::*;
    use crate::data_dir::Origin;

    fn start(file: &mut BootFile) -> Start {
        Start {
            known_boots: file.known(),
            boot: file.add_boot(),
            last_log_index: 0,
        }
    }

    #[test]
    fn only_a_later_boot_supersedes_a_directory_that_has_forgotten_boots() {
        let of_earlier_release = u64::MAX - 7;
        let mut file = BootFile {
            announced: of_earlier_release,
            boots: vec![of_earlier_release],
            ..BootFile::default()
        };
        let mut announced = vec![file.announced];
        for _ in 0..1_000 {
            file.announced = start(&mut file).boot;
            announced.push(file.announced);
        }
        let mut copy = file.clone();
        let current = start(&mut file);
        assert!(announced.iter().all(|old| !current.is_superseded_by(*old)));
        for _ in 0..1_000 {
            assert!(start(&mut copy).is_superseded_by(current.boot));
        }
    }

    #[test]
    fn a_crash_loop_forgets_no_boot_that_the_cluster_may_have_recorded() {
        let mut file = BootFile::default();
        file.announced = start(&mut file).boot;
        let unacknowledged: Vec<_> = (0..1_000).map(|_| start(&mut file).boot).collect();
        let last = start(&mut file);
        assert!(
            unacknowledged
                .iter()
                .all(|number| last.known_boots.contains(number))
        );
        assert_eq!(file.boots.len(), Start::MAX_KNOWN_BOOTS);
        file.announced = last.boot;
        assert!(last.is_superseded_by(start(&mut file).boot));
    }

    mod slow {
        use super::*;

        #[test]
        #[ignore = "slow"]
        fn each_start_is_known_to_the_next_and_to_no_copy_made_before_it() {
            let dir = tempfile::tempdir().unwrap();
            let ids = (ClusterId(1), NodeId(2));
            let ca = ClusterCa::create().unwrap();
            DataDir::create(dir.path(), ids.0, ids.1, "n1", Origin::Joined, &ca).unwrap();
            let begin = || DataDir::open(dir.path()).unwrap().begin_boot().unwrap();
            let file = dir.path().join(BOOTS_FILE);
            let first = begin();
            assert_eq!(first.start().known_boots, Vec::<u64>::new());
            let copy = fs::read(&file).unwrap();
            let mut second = begin();
            assert_eq!(second.start().known_boots, [first.start().boot]);
            second.announced().unwrap();
            // The announced boot is retained, however many unannounced boots follow.
            for _ in 0..2 * Start::MAX_KNOWN_BOOTS {
                begin();
            }
            let last = begin();
            assert!(last.start().known_boots.len() <= Start::MAX_KNOWN_BOOTS + 1);
            assert!(last.start().known_boots.contains(&second.start().boot));
            // An outdated copy of the directory does not know that boot.
            fs::write(&file, copy).unwrap();
            let old = begin();
            assert!(!old.start().known_boots.contains(&second.start().boot));
            fs::write(&file, "{").unwrap();
            let error = DataDir::open(dir.path()).unwrap().begin_boot().unwrap_err();
            assert!(error.to_string().contains("restore the file"), "{error}");
        }
    }
}
