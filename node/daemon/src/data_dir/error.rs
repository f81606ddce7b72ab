//! Errors of a data directory, each with advice on how to fix it.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use weir_core::{ClusterId, NodeId, types::printable::shell_word};

use super::FORMAT;

/// Error of opening or creating a data directory; its message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error(
        "{path} holds no node yet; run `weir init` to create a cluster, or `weir join` \
         to join an existing one"
    )]
    Empty { path: PathBuf },
    #[error(
        "{path} already holds node {node} of cluster {cluster}; start it with `weir serve`, or \
         choose an empty directory as node.data"
    )]
    Taken {
        path: PathBuf,
        node: NodeId,
        cluster: ClusterId,
    },
    #[error(
        "{path} is not empty but holds no node: it has {entry:?}. Choose an empty directory as \
         node.data, so that no file of yours is touched"
    )]
    Foreign { path: PathBuf, entry: String },
    #[error(
        "{path} is in use by another process; stop that one first. \
         A second node needs another directory as node.data"
    )]
    InUse { path: PathBuf },
    #[error(
        "{path} has format version {found}, this weir reads version {FORMAT}; \
         start it with the weir that wrote it"
    )]
    OtherFormat { path: PathBuf, found: u32 },
    #[error("{path} was written by an earlier weir; run `weir serve`, which migrates it")]
    NotMigrated { path: PathBuf, found: u32 },
    #[error(
        "{path} has no valid node identity: {cause}; restore the file, or rejoin with an empty \
         directory and keep this one until `weir ref verify --pinned` passes"
    )]
    Unreadable { path: PathBuf, cause: String },
    #[error(
        "{path} has no valid record of this node's last start: {cause}; restore the file, or \
         rejoin with an empty directory and keep this one until `weir ref verify --pinned` passes"
    )]
    UnreadableBoots { path: PathBuf, cause: String },
    #[error(
        "{path} belongs to user {owner}, and weir runs as user {user}. If a volume belongs \
         there, check that it is mounted. Otherwise, as root, run `chown -R {user} {folder}`; \
         for a container, with the path of the directory that is mounted there"
    )]
    OtherOwner {
        path: PathBuf,
        /// The directory whose ownership should be changed. Its other files usually have the same
        /// owner.
        folder: PathBuf,
        owner: u32,
        user: u32,
    },
    #[error(
        "the cluster of this node was recovered on another node, as cluster {successor}. To rejoin \
         with its blobs, run `weir join-token create` there, and `weir join --keep-blobs TOKEN` here. \
         To save refs that only this node has: weir backup --data {} FILE",
        shell_word(&path.to_string_lossy())
    )]
    Recovered { path: PathBuf, successor: ClusterId },
    #[error("{path}: {cause}. Copy the file from the data directory of another node")]
    Ca { path: PathBuf, cause: String },
    #[error("cannot use {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

pub(super) fn ca_error(path: &Path, error: &anyhow::Error) -> DataDirError {
    DataDirError::Ca {
        path: path.to_owned(),
        cause: format!("{error:#}"),
    }
}

pub(super) fn failed(path: &Path, source: io::Error) -> DataDirError {
    failed_in(path, path, source)
}

/// Converts an I/O error for `path` inside the data directory `directory`, explaining a permission
/// error that is caused by ownership.
pub(super) fn failed_in(directory: &Path, path: &Path, source: io::Error) -> DataDirError {
    let user = rustix::process::geteuid().as_raw();
    if source.kind() == io::ErrorKind::PermissionDenied
        && let Some(error) = other_owner(directory, path, user)
    {
        return error;
    }
    DataDirError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Returns an ownership error if `path` belongs to another user, or `None` if it belongs to `user`
/// or does not exist.
pub(super) fn other_owner(directory: &Path, path: &Path, user: u32) -> Option<DataDirError> {
    // A file cannot be inspected if only the owner may search its directory.
    let is_hidden = |path: &&Path| {
        let error = fs::metadata(path).err().map(|error| error.kind());
        error == Some(io::ErrorKind::PermissionDenied)
    };
    let path = path.ancestors().find(|path| !is_hidden(path))?;
    let owner = fs::metadata(path).ok()?.uid();
    // The inaccessible ancestor may be above the data directory.
    let directory = if path.starts_with(directory) {
        directory
    } else {
        path
    };
    (owner != user).then(|| DataDirError::OtherOwner {
        path: path.to_owned(),
        folder: directory.to_owned(),
        owner,
        user,
    })
}
