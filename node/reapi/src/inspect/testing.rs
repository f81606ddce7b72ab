//! Artifacts in memory, for tests.

use std::collections::{BTreeMap, HashMap};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream};
use prost::Message;
use weir_core::Digest;
use weir_proto::{
    buildstream::v2::artifact::LogFile,
    reapi::{Directory, DirectoryNode, FileNode, SymlinkNode},
};

use super::{
    Content, Error, Source, Target,
    artifact::{ArtifactMessage, Dependency},
};
use crate::digest::to_wire;

#[derive(Default)]
pub struct Memory {
    pub blobs: HashMap<Digest, Bytes>,
    pub(crate) refs: BTreeMap<String, Target>,
}

impl Memory {
    pub(crate) fn put(&mut self, bytes: impl Into<Bytes>) -> Digest {
        let bytes = bytes.into();
        let blob = Digest::of(&bytes);
        self.blobs.insert(blob, bytes);
        blob
    }

    /// Stores a tree given as paths and contents, and returns its root. Content that starts with
    /// `->` creates a symlink.
    pub(crate) fn tree(&mut self, files: &[(&str, &str)]) -> Digest {
        let mut directory = Directory::default();
        let mut below = BTreeMap::<_, Vec<_>>::new();
        for &(path, content) in files {
            match (path.split_once('/'), content.strip_prefix("->")) {
                (Some((name, rest)), _) => below.entry(name).or_default().push((rest, content)),
                (None, Some(target)) => directory.symlinks.push(SymlinkNode {
                    name: path.into(),
                    target: target.into(),
                    ..SymlinkNode::default()
                }),
                (None, None) => directory.files.push(FileNode {
                    name: path.into(),
                    digest: Some(to_wire(self.put(content.to_owned()))),
                    is_executable: content.starts_with("#!"),
                    ..FileNode::default()
                }),
            }
        }
        for (name, files) in below {
            let name = name.into();
            let digest = Some(to_wire(self.tree(&files)));
            directory.directories.push(DirectoryNode { name, digest });
        }
        self.put(directory.encode_to_vec())
    }

    /// Stores the artifact `os/ELEMENT/KEY`, with dependencies given as pairs of element and key.
    pub fn artifact(
        &mut self,
        name: (&str, &str),
        dependencies: &[(&str, &str)],
        variables: &str,
        files: &[(&str, &str)],
    ) -> Digest {
        let weak_key = format!("weak{}", variables.replace('/', ""));
        let log = "\x1b[1mmake\x1b[0m <all>\n";
        self.build(name, &weak_key, dependencies, variables, files, log)
    }

    /// Like [`Self::artifact`], with a given weak key and log.
    pub(crate) fn build(
        &mut self,
        (element, key): (&str, &str),
        weak_key: &str,
        dependencies: &[(&str, &str)],
        variables: &str,
        files: &[(&str, &str)],
        log: &str,
    ) -> Digest {
        let dependency = |&(element, key): &(&str, &str)| Dependency {
            project: "os".into(),
            element: format!("{element}.bst"),
            key: key.into(),
        };
        let log = self.put(log.to_owned());
        let message = ArtifactMessage {
            build_success: true,
            strong_key: key.into(),
            weak_key: weak_key.into(),
            files: Some(to_wire(self.tree(files))),
            build_deps: dependencies.iter().map(dependency).collect(),
            logs: vec![LogFile {
                digest: Some(to_wire(log)),
            }],
            high_diversity_meta: Some(to_wire(self.put(format!("variables: {{{variables}}}")))),
            ..ArtifactMessage::default()
        };
        let blob = self.put(message.encode_to_vec());
        let name = format!("os/{element}/{key}");
        self.refs.insert(name, Target::Message(blob));
        blob
    }

    fn get(&self, blob: &Digest) -> Result<Bytes, Error> {
        let empty = blob.is_empty_blob().then(Bytes::new);
        (self.blobs.get(blob).cloned().or(empty)).ok_or(Error::Missing(*blob))
    }
}

#[async_trait]
impl Source for Memory {
    async fn find(&self, name: &str) -> Result<Option<Target>, Error> {
        Ok(self.refs.get(name).copied())
    }

    async fn read(&self, blobs: &[Digest]) -> Result<Vec<Bytes>, Error> {
        let bytes: u64 = blobs.iter().map(|blob| blob.size).sum();
        assert!(blobs.len() <= 1 || bytes <= super::BATCH_BYTES);
        blobs.iter().map(|blob| self.get(blob)).collect()
    }

    async fn open(&self, blob: Digest) -> Result<Content, Error> {
        let bytes = self.get(&blob)?;
        let pieces = bytes
            .chunks(64 << 10)
            .map(|chunk| Ok(bytes.slice_ref(chunk)));
        Ok(stream::iter(Vec::from_iter(pieces)).boxed())
    }
}

/// Encodes an artifact message with the given strong and weak key and no files. `detail`
/// distinguishes builds of the same key.
pub fn artifact_message([strong, weak]: [&str; 2], succeeded: bool, detail: &str) -> Bytes {
    let message = ArtifactMessage {
        build_success: succeeded,
        build_error_details: detail.into(),
        strong_key: strong.into(),
        weak_key: weak.into(),
        ..ArtifactMessage::default()
    };
    message.encode_to_vec().into()
}
