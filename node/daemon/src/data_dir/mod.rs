//! The data directory of a node: its identity, lock and subdirectories. The directory defines the
//! node, so moving it moves the node.
//!
//! ```text
//! DATA/
//!   LOCK        held while a process uses the directory
//!   node.json   the identity of this node (see Identity)
//!   ca.pem      the cluster CA and its key; anyone who has it can act as a node
//!   acme.json   the certificate from an ACME CA, with its key and that of the account
//!   boot.json   the boot log (see Boots)
//!   raft/       journal of votes and entries, snapshots
//!   state/      applied state; can be rebuilt from raft/
//!   blobs/      segments, files, index
//!   removed/    which refs were removed, and why; may be deleted
//!   history/    traffic and builds, and what was verified in the archive; may be deleted
//!   jwks/       the last keys that were fetched from issuers of tokens; may be deleted
//!   left/       state of clusters that were lost, or that differed from the leader's
//!   migration/  only while the directory is migrated from format 1
//! ```
//!
//! Invariants: a directory belongs to one node forever. Only a recovery overwrites the identity,
//! and it preserves the old one. A directory with an unknown format version is never modified.

mod boots;
mod diverged;
mod error;
mod identity;
mod replacement;
mod stopped;

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::fs::FlockOperation;
use weir_core::{
    ClusterId, NodeId,
    disk::{Disk, RealDisk, replace_file},
    entropy,
};

pub(crate) use boots::BOOTS_FILE;
pub(crate) use boots::Boots;
pub use diverged::set_aside;
pub use error::DataDirError;
pub(crate) use identity::hex_id;
pub use identity::read_identity;
pub use identity::{Founding, Identity, Origin};
pub use stopped::Salvaged;

use weir_auth::tls::ClusterCa;

use self::error::{ca_error, failed, failed_in};

/// Version of the directory layout and of all formats in it. It is raised whenever an older release
/// could not otherwise detect that it does not understand a file. Version 2 added the keyspace to
/// blob keys.
pub(crate) const FORMAT: u32 = 2;

/// Maximum time to wait for a lock that another process holds. A killed process holds the lock
/// until its last thread has ended, which is shortly after it appears to be gone.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// Directory of the blob store.
pub const BLOBS: &str = "blobs";
/// Directories of Raft's journal and snapshots, and of the applied state.
pub(crate) const RAFT: &str = "raft";
pub const STATE: &str = "state";
/// Directory of the log of removed refs.
pub const REMOVED: &str = "removed";
/// Directory of the traffic history and the build log.
pub const HISTORY: &str = "history";
/// Directory of the latest list of purged chunks.
pub(crate) const PURGES: &str = "purges";
/// Directory of the keys that were fetched from token issuers.
pub(crate) const ISSUER_KEYS: &str = "jwks";
pub(crate) const ACME_FILE: &str = "acme.json";
/// The first push token, which releases before 2.0 wrote.
const INITIAL_TOKEN_FILE: &str = "push.token";
/// Directory that preserves the state of clusters that the node has left.
const LEFT: &str = "left";

/// The id with which the node tries to join. The cluster may have spent a token on it.
const JOINING_FILE: &str = "joining";

pub(crate) const IDENTITY_FILE: &str = "node.json";
pub(crate) const CA_FILE: &str = "ca.pem";

/// A data directory in use by this process.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    // Dropping it releases the lock.
    _lock: fs::File,
}

impl DataDir {
    /// Opens the directory of an existing node and locks it.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        replacement::finish(path)?;
        let identity = read_identity(path)?.ok_or_else(|| DataDirError::Empty {
            path: path.to_owned(),
        })?;
        Ok(Self {
            path: path.to_owned(),
            identity,
            _lock: lock(path)?,
        })
    }

    /// Returns `true` if the directory contains a node.
    pub fn holds_node(path: &Path) -> Result<bool, DataDirError> {
        replacement::finish(path)?;
        match read_identity(path) {
            Err(DataDirError::NotMigrated { .. }) => Ok(true),
            identity => Ok(identity?.is_some()),
        }
    }

    /// Creates the directory if needed, and checks that a node may be created in it: it must be
    /// empty and writable.
    pub fn prepare(path: &Path) -> Result<(), DataDirError> {
        fs::create_dir_all(path).map_err(|source| failed(path, source))?;
        replacement::finish(path)?;
        if let Some(Identity { node, cluster, .. }) = read_identity(path)? {
            let path = path.to_owned();
            return Err(DataDirError::Taken {
                path,
                node,
                cluster,
            });
        }
        Self::check_empty(path)?;
        lock(path).map(drop)
    }

    /// Checks that a directory without a node contains no unrelated files.
    pub fn check_empty(path: &Path) -> Result<(), DataDirError> {
        let mut entries = fs::read_dir(path).map_err(|source| failed(path, source))?;
        // These may remain from an interrupted creation of a node, or from a node that has left its
        // cluster and kept its blobs.
        let ours = [
            "LOCK",
            "acme.new",
            ACME_FILE,
            "ca.new",
            CA_FILE,
            "node.json.tmp",
            JOINING_FILE,
            "joining.tmp",
            INITIAL_TOKEN_FILE,
            replacement::UNFINISHED,
            BLOBS,
            ISSUER_KEYS,
            LEFT,
            PURGES,
        ];
        let is_expected = |name: &str| ours.contains(&name) || is_part_of_empty_volume(name);
        let foreign = entries.find_map(|entry| {
            let name = entry.ok()?.file_name().to_string_lossy().into_owned();
            (!is_expected(&name)).then_some(name)
        });
        if let Some(entry) = foreign {
            let path = path.to_owned();
            return Err(DataDirError::Foreign { path, entry });
        }
        Ok(())
    }

    /// Detaches a node from its lost cluster, so that it can start over with its blobs. The old
    /// cluster state is moved to `left/`. Returns the node's ID, with which it owns the same blobs
    /// again if its labels are unchanged. Calling this again before the node joins another cluster
    /// returns the same ID.
    pub fn leave_cluster(path: &Path) -> Result<NodeId, DataDirError> {
        replacement::finish(path)?;
        let Some(Identity { cluster, node, .. }) = read_identity(path)? else {
            let left = last_former_node_id(path)?;
            return left.ok_or_else(|| DataDirError::Empty {
                path: path.to_owned(),
            });
        };
        let _lock = lock(path)?;
        let preserved_dir = path.join(LEFT).join(cluster.to_string());
        fs::create_dir_all(&preserved_dir).map_err(|source| failed(&preserved_dir, source))?;
        // Move the identity last, so that an interrupted run can be repeated.
        let boots = boots::BOOTS_FILE;
        for name in [RAFT, STATE, REMOVED, HISTORY, boots, CA_FILE, IDENTITY_FILE] {
            let file = path.join(name);
            match fs::rename(&file, preserved_dir.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                moved => moved.map_err(|source| failed(&file, source))?,
            }
        }
        Ok(node)
    }

    /// Creates a node in a directory that [`Self::prepare`] accepts.
    pub fn create(
        path: &Path,
        cluster: ClusterId,
        node: NodeId,
        name: &str,
        origin: Origin,
        ca: &ClusterCa,
    ) -> Result<(), DataDirError> {
        Self::create_as(path, &Identity::new(cluster, node, name, origin), ca)
    }

    /// Like `create`, with a complete identity.
    pub fn create_as(path: &Path, identity: &Identity, ca: &ClusterCa) -> Result<(), DataDirError> {
        Self::prepare(path)?;
        let _lock = lock(path)?;
        let file = path.join(CA_FILE);
        ca.write(&file).map_err(|error| ca_error(&file, &error))?;
        identity.write(path)?;
        Self::forget_joining_id(path)
    }

    /// Returns the id for a node that is going to join. It is stored first, so that the node can
    /// repeat its request after it has been killed.
    pub fn joining_id(path: &Path) -> Result<NodeId, DataDirError> {
        Self::prepare(path)?;
        let file = path.join(JOINING_FILE);
        if let Some(stored) = fs::read(&file).ok().and_then(|bytes| bytes.try_into().ok()) {
            return Ok(NodeId(u64::from_be_bytes(stored)));
        }
        let id = NodeId::mint(&mut entropy::rng());
        let written = replace_file(
            &RealDisk::new(path),
            Path::new(JOINING_FILE),
            &id.0.to_be_bytes(),
        );
        written.map(|()| id).map_err(|source| failed(&file, source))
    }

    /// Makes the next attempt to join use a new id.
    pub fn forget_joining_id(path: &Path) -> Result<(), DataDirError> {
        let file = path.join(JOINING_FILE);
        match fs::remove_file(&file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(&file, error)),
            _ => Ok(()),
        }
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Reads the cluster CA, which authenticates the nodes to each other.
    pub fn ca(&self) -> Result<ClusterCa, DataDirError> {
        let file = self.path.join(CA_FILE);
        ClusterCa::read(&file).map_err(|error| ca_error(&file, &error))
    }

    /// Returns `false` if Raft has never run in this directory, or its applied state is gone.
    pub fn has_applied_state(&self) -> bool {
        fs::read_dir(self.path.join(STATE)).is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Returns the path of a subdirectory, creating it durably if it is missing.
    pub fn subfolder(&self, name: &str) -> Result<PathBuf, DataDirError> {
        create_subdirectory(&self.path, name)
    }
}

/// Returns `true` for the names that file systems, file servers and provisioning tools create in a
/// new volume.
fn is_part_of_empty_volume(name: &str) -> bool {
    const NAMES: [&str; 11] = [
        "lost+found",
        ".snapshot",
        ".snapshots",
        ".snap",
        "#snapshot",
        "#recycle",
        "@eaDir",
        ".zfs",
        ".keep",
        ".gitkeep",
        ".DS_Store",
    ];
    NAMES.contains(&name) || name.starts_with(".Trash")
}

pub(crate) fn create_subdirectory(parent: &Path, name: &str) -> Result<PathBuf, DataDirError> {
    let path = parent.join(name);
    let created = match fs::create_dir(&path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
        Ok(()) => RealDisk::new(parent).sync_dir(Path::new("")),
    };
    created.map_err(|source| failed(&path, source))?;
    Ok(path)
}

/// Removes a directory with all that it contains, if it exists.
pub(crate) fn remove_tree(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub fn lock(path: &Path) -> Result<fs::File, DataDirError> {
    let file = fs::File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path.join("LOCK"))
        .map_err(|source| failed(path, source))?;
    acquire_lock(file, path)
}

/// Takes an exclusive lock on `file`, waiting briefly if another process holds it.
fn acquire_lock(file: fs::File, path: &Path) -> Result<fs::File, DataDirError> {
    let since = Instant::now();
    loop {
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(rustix::io::Errno::WOULDBLOCK) if since.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(LOCK_PAUSE);
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let path = path.to_owned();
                return Err(DataDirError::InUse { path });
            }
            Err(error) => return Err(failed(path, error.into())),
        }
    }
}

/// Returns the ID that the node had in the cluster that it left most recently, if any.
fn last_former_node_id(path: &Path) -> Result<Option<NodeId>, DataDirError> {
    let left = path.join(LEFT);
    let entries = match fs::read_dir(&left) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(failed(&left, source)),
    };
    let mut last = None;
    for entry in entries {
        let preserved_dir = entry.map_err(|source| failed(&left, source))?.path();
        if let Some(identity) = read_identity(&preserved_dir)? {
            // This is the time at which the node entered that cluster, since moving a file
            // preserves its modification time.
            let file = preserved_dir.join(IDENTITY_FILE);
            let begun = fs::metadata(&file).and_then(|file| file.modified());
            let begun = begun.map_err(|source| failed(&file, source))?;
            last = last.max(Some((begun, identity.node)));
        }
    }
    Ok(last.map(|(_, node)| node))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::{error::other_owner, *};

    const CLUSTER: ClusterId = ClusterId(1);
    const NODE: NodeId = NodeId(2);

    fn create(path: &Path) -> Result<(), DataDirError> {
        let origin = Origin::Founder(Founding::default());
        let ca = ClusterCa::create().unwrap();
        DataDir::create(path, CLUSTER, NODE, "n1", origin, &ca)
    }

    #[test]
    fn a_node_is_found_again_in_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path()).unwrap();
        let opened = DataDir::open(dir.path()).unwrap();
        assert_eq!(opened.identity().node, NODE);
        assert_eq!(opened.identity().cluster, CLUSTER);
    }

    #[test]
    fn a_node_that_has_left_its_cluster_keeps_its_id_until_another_takes_it_in() {
        let dir = tempfile::tempdir().unwrap();
        let leave = || DataDir::leave_cluster(dir.path());
        assert!(matches!(leave(), Err(DataDirError::Empty { .. })));
        create(dir.path()).unwrap();
        fs::create_dir(dir.path().join("raft")).unwrap();
        fs::create_dir(dir.path().join(BLOBS)).unwrap();
        // Leaving can be repeated, for example after a new cluster has rejected the node.
        assert_eq!([leave().unwrap(), leave().unwrap()], [NODE; 2]);
        assert!(dir.path().join(BLOBS).exists() && !dir.path().join("raft").exists());
        create(dir.path()).unwrap();
    }

    #[test]
    fn what_a_new_volume_has_does_not_make_it_somebodys_directory() {
        for (entry, is_accepted) in [
            ("lost+found", true),
            (".snapshot", true),
            (".zfs", true),
            (".keep", true),
            (".Trash-1000", true),
            (".ssh", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join(entry)).unwrap();
            assert_eq!(create(dir.path()).is_ok(), is_accepted, "{entry}");
        }
    }

    #[test]
    fn a_file_of_another_user_asks_for_a_chown_of_the_whole_directory() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path()).unwrap();
        let file = dir.path().join(IDENTITY_FILE);
        let owner = fs::metadata(&file).unwrap().uid();
        assert!(other_owner(dir.path(), &file, owner).is_none());
        let user = owner + 1;
        let error = other_owner(dir.path(), &file, user).unwrap().to_string();
        let advice = format!("`chown -R {user} {}`", dir.path().display());
        assert!(error.contains(&advice), "{error}");
    }

    #[test]
    fn a_creation_that_was_interrupted_can_be_repeated() {
        for half_written in ["ca.new", "node.json.tmp"] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(half_written), "").unwrap();
            create(dir.path()).unwrap();
            assert!(!dir.path().join(half_written).exists());
        }
    }

    mod slow {
        use super::*;

        #[test]
        #[ignore = "slow"]
        fn each_wrong_directory_is_refused_with_what_to_do() {
            let dir = tempfile::tempdir().unwrap();
            let assert_rejected = |outcome: Result<(), DataDirError>, advice: &str| {
                let error = outcome.unwrap_err().to_string();
                assert!(error.contains(advice), "{error}");
            };
            let open = || DataDir::open(dir.path()).map(drop);
            assert_rejected(open(), "run `weir init`");
            create(dir.path()).unwrap();
            assert_rejected(create(dir.path()), "start it with `weir serve`");
            let held = DataDir::open(dir.path()).unwrap();
            assert_rejected(open(), "in use by another process");
            drop(held);
            let file = dir.path().join(IDENTITY_FILE);
            let text = fs::read_to_string(&file).unwrap();
            fs::write(&file, text.replace("\"format\": 2", "\"format\": 9")).unwrap();
            assert_rejected(open(), "start it with the weir that wrote it");
            fs::write(&file, "{").unwrap();
            assert_rejected(open(), "restore the file");
            fs::remove_file(&file).unwrap();
            fs::write(dir.path().join("thesis.txt"), "mine").unwrap();
            assert_rejected(create(dir.path()), "it has \"thesis.txt\"");
        }
    }
}
