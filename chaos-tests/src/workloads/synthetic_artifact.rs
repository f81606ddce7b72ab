//! An artifact with chosen files, for tests that need to know every blob of a closure.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use weir_proto::reapi::{Directory, FileNode};

use crate::workloads::{client::BlockingClient, load::content::Digest};

/// A ref whose target depends on one directory of files.
pub struct SyntheticArtifact {
    pub uri: String,
    pub files: Vec<Bytes>,
    target: Bytes,
    root: Bytes,
}

impl SyntheticArtifact {
    pub fn new(uri: &str, files: impl IntoIterator<Item = Bytes>) -> Self {
        let files = Vec::from_iter(files);
        let nodes = files.iter().enumerate().map(|(index, file)| FileNode {
            name: format!("file-{index:06}"),
            digest: Some(Digest::of(file).to_wire()),
            ..FileNode::default()
        });
        let root = Directory {
            files: nodes.collect(),
            ..Directory::default()
        };
        let root = Bytes::from(root.encode_to_vec());
        Self {
            uri: uri.to_owned(),
            target: format!("{uri} has the files of {}", Digest::of(&root)).into(),
            root,
            files,
        }
    }

    /// Uploads the closure and pushes the ref.
    pub fn push(&self, client: &BlockingClient) -> Result<()> {
        for blob in self.blobs() {
            client.write(blob.clone())?;
        }
        let (target, root) = (Digest::of(&self.target), Digest::of(&self.root));
        Ok(client.push_with_trees(&self.uri, target, &[root])?)
    }

    /// Fetches the ref and reads its closure.
    pub fn pull(&self, client: &BlockingClient) -> Result<()> {
        self.fetch(client)?;
        self.read(client)
    }

    /// Fails unless the ref is a hit with the right target.
    pub fn fetch(&self, client: &BlockingClient) -> Result<()> {
        let found = client.fetch(&self.uri);
        let found = found.with_context(|| format!("cannot fetch {}", self.uri))?;
        ensure!(found == Digest::of(&self.target), "{} is {found}", self.uri);
        Ok(())
    }

    /// Reads and verifies every blob of the closure.
    pub fn read(&self, client: &BlockingClient) -> Result<()> {
        for digest in self.blobs().map(|blob| Digest::of(blob)) {
            let read = client.download(digest);
            read.with_context(|| format!("cannot read {digest} of {}", self.uri))?;
        }
        Ok(())
    }

    /// The number of files that FindMissingBlobs reports. The call renews the leases of the others.
    pub fn missing_files(&self, client: &BlockingClient) -> Result<usize> {
        let digests = Vec::from_iter(self.files.iter().map(|file| Digest::of(file)));
        Ok(client.find_missing(&digests)?.len())
    }

    /// The blobs of its closure.
    pub fn blobs(&self) -> impl Iterator<Item = &Bytes> {
        [&self.target, &self.root].into_iter().chain(&self.files)
    }
}
