//! Errors of a data directory, each with what to do about it.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use weir_core::{ClusterId, NodeId};

use super::FORMAT;

/// Error of opening or creating a data directory; its message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error(
        "{path} holds no node yet; run `weir init --secure` to create a cluster, or `weir join` \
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
         directory"
    )]
    Unreadable { path: PathBuf, cause: String },
    #[error(
        "{path} has no valid record of this node's last start: {cause}; restore the file, or \
         rejoin with an empty directory"
    )]
    UnreadableBoots { path: PathBuf, cause: String },
    #[error(
        "{path} belongs to user {owner}, and weir runs as user {user}. As root, run `chown -R \
         {user} {folder}`; for a container, with the path of the directory that is mounted there"
    )]
    OtherOwner {
        path: PathBuf,
        /// The directory to hand over: the other files in it mostly have that owner, too.
        folder: PathBuf,
        owner: u32,
        user: u32,
    },
    #[error(
        "the cluster of this node was recovered on another node, as cluster {successor}. To rejoin \
         with its blobs, run `weir join-token create` there, and `weir join --keep-blobs TOKEN` here. \
         To save refs that only this node has: weir backup --data {path} FILE"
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

/// The error for a path in a data directory.
pub(super) fn failed_in(folder: &Path, path: &Path, source: io::Error) -> DataDirError {
    let user = rustix::process::geteuid().as_raw();
    if source.kind() == io::ErrorKind::PermissionDenied
        && let Some(error) = other_owner(folder, path, user)
    {
        return error;
    }
    DataDirError::Io {
        path: path.to_owned(),
        source,
    }
}

/// The error for a path of another user; none if it is this one's, or missing.
pub(super) fn other_owner(folder: &Path, path: &Path, user: u32) -> Option<DataDirError> {
    // A file in a directory that only its owner may search cannot be looked at.
    let is_hidden = |path: &&Path| {
        let error = fs::metadata(path).err().map(|error| error.kind());
        error == Some(io::ErrorKind::PermissionDenied)
    };
    let path = path.ancestors().find(|path| !is_hidden(path))?;
    let owner = fs::metadata(path).ok()?.uid();
    // What hides the path may be above the directory.
    let folder = if path.starts_with(folder) {
        folder
    } else {
        path
    };
    (owner != user).then(|| DataDirError::OtherOwner {
        path: path.to_owned(),
        folder: folder.to_owned(),
        owner,
        user,
    })
}
