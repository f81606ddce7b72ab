//! Builder of the blobs of an artifact: files, directories and BuildStream's Artifact message.
//!
//! Callers choose the contents and the names. The same calls always produce the same bytes, on
//! which seeded runs and recorded data directories depend.

use bytes::Bytes;
use prost::Message;
use weir_proto::{
    buildstream::v2::artifact::LogFile,
    reapi::{self, Directory, DirectoryNode, FileNode},
};

use crate::workloads::load::content::Digest;

/// Collects blobs. Each method adds one blob and returns its digest.
#[derive(Default)]
pub struct ArtifactBuilder {
    /// The blobs in the order in which they were added, including duplicates.
    pub blobs: Vec<(Digest, Bytes)>,
}

/// The target of a name in a directory.
#[derive(Clone, Copy)]
pub enum Entry {
    File(Digest),
    Executable(Digest),
    Directory(Digest),
}

/// The fields of BuildStream's Artifact message that tests set. The field numbers are
/// BuildStream's. The message is declared here so that tests do not rely on Weir's declaration.
#[derive(Message)]
pub struct ArtifactMessage {
    #[prost(bool, tag = "2")]
    pub build_success: bool,
    #[prost(string, tag = "5")]
    pub strong_key: String,
    #[prost(string, tag = "6")]
    pub weak_key: String,
    #[prost(message, optional, tag = "8")]
    pub files: Option<reapi::Digest>,
    #[prost(message, repeated, tag = "9")]
    pub build_deps: Vec<Dependency>,
    #[prost(message, repeated, tag = "11")]
    pub logs: Vec<LogFile>,
    #[prost(message, optional, tag = "14")]
    pub low_diversity_meta: Option<reapi::Digest>,
}

/// An artifact that another one was built on.
#[derive(Message)]
pub struct Dependency {
    #[prost(string, tag = "1")]
    pub project: String,
    #[prost(string, tag = "2")]
    pub element: String,
    #[prost(string, tag = "3")]
    pub key: String,
}

impl ArtifactBuilder {
    pub fn blob(&mut self, data: impl Into<Bytes>) -> Digest {
        let data = data.into();
        let digest = Digest::of(&data);
        self.blobs.push((digest, data));
        digest
    }

    /// Adds a directory. The entries must be sorted by name.
    pub fn directory(&mut self, entries: &[(impl AsRef<str>, Entry)]) -> Digest {
        self.blob(encode_directory(entries))
    }

    pub fn artifact(&mut self, message: &ArtifactMessage) -> Digest {
        self.blob(message.encode_to_vec())
    }
}

impl ArtifactMessage {
    /// Returns a message that has only a tree of files and these logs.
    #[must_use]
    pub fn new(files: Digest, logs: &[Digest]) -> Self {
        let log = |log: &Digest| LogFile {
            digest: Some(log.to_wire()),
        };
        Self {
            files: Some(files.to_wire()),
            logs: logs.iter().map(log).collect(),
            ..Self::default()
        }
    }
}

/// Returns the Directory message of these entries, which must be sorted by name.
pub fn encode_directory(entries: &[(impl AsRef<str>, Entry)]) -> Bytes {
    let mut directory = Directory::default();
    for (name, entry) in entries {
        let name = name.as_ref().to_owned();
        match entry {
            Entry::File(digest) | Entry::Executable(digest) => directory.files.push(FileNode {
                name,
                digest: Some(digest.to_wire()),
                is_executable: matches!(entry, Entry::Executable(_)),
                node_properties: None,
            }),
            Entry::Directory(digest) => directory.directories.push(DirectoryNode {
                name,
                digest: Some(digest.to_wire()),
            }),
        }
    }
    directory.encode_to_vec().into()
}

/// Names entries by their position: `file-000000`, `file-000001`, `directory-000002` and so on.
pub fn numbered(entries: impl IntoIterator<Item = Entry>) -> Vec<(String, Entry)> {
    let named = |(number, entry)| match entry {
        Entry::Directory(_) => (format!("directory-{number:06}"), entry),
        _ => (format!("file-{number:06}"), entry),
    };
    entries.into_iter().enumerate().map(named).collect()
}
