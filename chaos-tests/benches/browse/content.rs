//! Artifacts as BuildStream would push them, in numbers that it would take weeks to build.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use prost::{Message, encoding};
use weir_chaos_tests::{
    harness::support::sample,
    workloads::load::{connection::Connection, content::Digest},
};
use weir_proto::{
    asset::PushBlobRequest,
    buildstream::v2::{Artifact, artifact::LogFile},
    reapi::{Directory, DirectoryNode, FileNode},
};

pub(super) const CALL_LIMIT: Duration = Duration::from_secs(300);
pub(super) const ARTIFACTS_PER_ELEMENT: usize = 1_000;
pub(super) const IMAGE_MIB: usize = 256;

const PREFIX: &str = "urn:fdc:buildstream.build:2020:artifact:";
const URIS_PER_PUSH: usize = 64;
const BLOBS_PER_BATCH: usize = 200;

/// Files in a directory of the large artifact, and directories in each above.
const FAN_OUT: [usize; 2] = [20, 50];

pub(super) fn key(number: usize) -> String {
    Digest::of(&number.to_le_bytes()).hex()
}

pub(super) fn element(number: usize) -> String {
    format!("project-{}/element-{number}", number % 10)
}

/// Blobs that are still to be uploaded.
#[derive(Default)]
struct Blobs(Vec<(Digest, Bytes)>);

impl Blobs {
    fn add(&mut self, bytes: impl Into<Bytes>) -> Digest {
        let bytes = bytes.into();
        let digest = Digest::of(&bytes);
        self.0.push((digest, bytes));
        digest
    }

    fn directory(&mut self, files: &[Digest], directories: &[Digest]) -> Digest {
        let files = files.iter().enumerate().map(|(number, it)| FileNode {
            name: format!("file-{number:06}"),
            digest: Some(it.to_wire()),
            ..FileNode::default()
        });
        let directories = directories
            .iter()
            .enumerate()
            .map(|(number, it)| DirectoryNode {
                name: format!("directory-{number:06}"),
                digest: Some(it.to_wire()),
            });
        let directory = Directory {
            files: files.collect(),
            directories: directories.collect(),
            ..Directory::default()
        };
        self.add(directory.encode_to_vec())
    }

    fn nested(&mut self, files: &[Digest]) -> Digest {
        let leaves = Vec::from_iter(files.chunks(FAN_OUT[0]).map(|it| self.directory(it, &[])));
        let middle = Vec::from_iter(leaves.chunks(FAN_OUT[1]).map(|it| self.directory(&[], it)));
        self.directory(&[], &middle)
    }

    /// An artifact whose dependencies are the artifact number `built_on` of the first elements.
    fn artifact(
        &mut self,
        key: &str,
        files: Digest,
        log: Digest,
        built_on: Option<usize>,
    ) -> Digest {
        let artifact = Artifact {
            files: Some(files.to_wire()),
            logs: vec![LogFile {
                digest: Some(log.to_wire()),
            }],
            ..Artifact::default()
        };
        // The fields that `Artifact` does not have: success, strong key and dependencies.
        let mut bytes = artifact.encode_to_vec();
        encoding::bool::encode(2, &true, &mut bytes);
        encoding::string::encode(5, &key.to_owned(), &mut bytes);
        for (number, built_on) in (0..200).zip(built_on.into_iter().cycle()) {
            let (name, mut dependency) = (
                format!("{}/{}", element(number), self::key(built_on)),
                Vec::new(),
            );
            for (field, text) in (1..).zip(name.split('/')) {
                encoding::string::encode(field, &text.to_owned(), &mut dependency);
            }
            encoding::bytes::encode(9, &dependency, &mut bytes);
        }
        self.add(bytes)
    }

    async fn upload(&mut self, node: &Connection) -> Result<()> {
        let (small, large): (Vec<_>, Vec<_>) = self.0.drain(..).partition(|it| it.1.len() < 10_000);
        for batch in small.chunks(BLOBS_PER_BATCH) {
            (node.batch_update(batch).await?.into_iter()).collect::<Result<(), _>>()?;
        }
        for (digest, bytes) in large {
            let name = format!("uploads/bench/blobs/{}/{}", digest.hex(), bytes.len());
            node.write(&name, bytes, 0).await?;
        }
        Ok(())
    }
}

fn push(
    names: impl Iterator<Item = String>,
    [artifact, files, log]: [Digest; 3],
) -> PushBlobRequest {
    PushBlobRequest {
        uris: names.map(|name| format!("{PREFIX}{name}")).collect(),
        blob_digest: Some(artifact.to_wire()),
        references_directories: vec![files.to_wire()],
        references_blobs: vec![log.to_wire()],
        ..PushBlobRequest::default()
    }
}

/// Gives every element the same small artifacts, so that one push sets many refs.
pub(super) async fn push_many(node: &Connection, elements: usize) -> Result<()> {
    let (mut blobs, mut pushes) = (Blobs::default(), Vec::new());
    let elements = Vec::from_iter((0..elements).map(element));
    for key in (0..ARTIFACTS_PER_ELEMENT).map(key) {
        let file = blobs.add(key.clone());
        let files = blobs.directory(&[file], &[]);
        let digests = [blobs.artifact(&key, files, file, None), files, file];
        pushes.extend(
            elements
                .chunks(URIS_PER_PUSH)
                .map(|names| (names, key.clone(), digests)),
        );
    }
    blobs.upload(node).await?;
    let pushes = stream::iter(pushes.into_iter().map(Ok));
    let pushing = pushes.try_for_each_concurrent(8, |(names, key, digests)| {
        node.push_blob(push(
            names.iter().map(|name| format!("{name}/{key}")),
            digests,
        ))
    });
    Ok(pushing.await?)
}

/// Pushes `os/large/1` and `os/large/2`, which differ in 1 % of their files and in 200
/// dependencies; `os/flat/1`, with all files in one directory; and `os/image/1`, with one large file.
pub(super) async fn push_large(node: &Connection, count: usize) -> Result<()> {
    let mut blobs = Blobs::default();
    let log = blobs.add("\x1b[1mcc\x1b[0m -c file.c\n".repeat(200_000));
    let mut files =
        Vec::from_iter((0..count).map(|number| blobs.add(sample(number as u64, 1_000))));
    let image = blobs.add(sample(0, IMAGE_MIB << 20));
    let mut trees = vec![
        ("large/1", blobs.nested(&files)),
        ("flat/1", blobs.directory(&files, &[])),
        ("image/1", blobs.directory(&[image], &[])),
    ];
    files.iter_mut().step_by(100).for_each(|file| *file = log);
    trees.push(("large/2", blobs.nested(&files)));
    for (number, (name, tree)) in trees.into_iter().enumerate() {
        let artifact = blobs.artifact(&name[name.len() - 1..], tree, log, Some(number));
        blobs.upload(node).await?;
        let names = [format!("os/{name}")].into_iter();
        node.push_blob(push(names, [artifact, tree, log])).await?;
    }
    Ok(())
}
