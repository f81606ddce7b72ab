//! Generates BuildStream artifacts in numbers that would take weeks to build.

use std::time::Duration;

use anyhow::Result;
use futures::{TryStreamExt, stream};
use weir_chaos_tests::{
    harness::support::sample,
    workloads::{
        artifact_builder::{ArtifactBuilder, ArtifactMessage, Dependency, Entry, numbered},
        load::{connection::Connection, content::Digest},
        requests,
        synthetic_artifact::ARTIFACT_PREFIX,
    },
};
use weir_proto::asset::PushBlobRequest;

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(300);
pub(super) const ARTIFACTS_PER_ELEMENT: usize = 1_000;
pub(super) const IMAGE_MIB: usize = 256;

const URIS_PER_PUSH: usize = 64;
const BLOBS_PER_BATCH: usize = 200;

/// Files per leaf directory of the large artifact, and leaf directories per parent directory.
const FAN_OUT: [usize; 2] = [20, 50];

pub(super) fn key(number: usize) -> String {
    Digest::of(&number.to_le_bytes()).hex()
}

pub(super) fn element(number: usize) -> String {
    format!("project-{}/element-{number}", number % 10)
}

/// Adds a directory whose entries are all of one kind.
fn directory(
    builder: &mut ArtifactBuilder,
    kind: fn(Digest) -> Entry,
    targets: &[Digest],
) -> Digest {
    builder.directory(&numbered(targets.iter().copied().map(kind)))
}

/// Adds a tree with two levels of directories above these files.
fn nested(builder: &mut ArtifactBuilder, files: &[Digest]) -> Digest {
    let leaves = files.chunks(FAN_OUT[0]);
    let leaves = Vec::from_iter(leaves.map(|digests| directory(builder, Entry::File, digests)));
    let middle = leaves.chunks(FAN_OUT[1]);
    let middle =
        Vec::from_iter(middle.map(|digests| directory(builder, Entry::Directory, digests)));
    directory(builder, Entry::Directory, &middle)
}

/// Returns the message of a successful build without dependencies.
fn success(key: &str, files: Digest, log: Digest) -> ArtifactMessage {
    ArtifactMessage {
        build_success: true,
        strong_key: key.into(),
        ..ArtifactMessage::new(files, &[log])
    }
}

/// Returns dependencies on the artifact with this number in each of the first 200 elements.
fn dependencies(artifact: usize) -> Vec<Dependency> {
    let dependency = |number| {
        let name = element(number);
        let (project, element) = name
            .split_once('/')
            .expect("the name starts with its project");
        Dependency {
            project: project.into(),
            element: element.into(),
            key: key(artifact),
        }
    };
    (0..200).map(dependency).collect()
}

/// Uploads the blobs that were added since the last call.
async fn upload(builder: &mut ArtifactBuilder, node: &Connection) -> Result<()> {
    let (small, large): (Vec<_>, Vec<_>) = builder
        .blobs
        .drain(..)
        .partition(|pair| pair.1.len() < 10_000);
    for batch in small.chunks(BLOBS_PER_BATCH) {
        (node.batch_update(batch).await?.into_iter()).collect::<Result<(), _>>()?;
    }
    for (_, data) in large {
        node.upload_streamed(data).await?;
    }
    Ok(())
}

fn push(
    names: impl Iterator<Item = String>,
    [artifact, files, log]: [Digest; 3],
) -> PushBlobRequest {
    let uris = Vec::from_iter(names.map(|name| format!("{ARTIFACT_PREFIX}{name}")));
    requests::push_with_references(&uris, artifact, &[log], &[files])
}

/// Pushes the same small artifacts for every element, so that one push sets many refs.
pub(super) async fn push_many(node: &Connection, elements: usize) -> Result<()> {
    let mut builder = ArtifactBuilder::default();
    let mut pushes = Vec::new();
    let elements = Vec::from_iter((0..elements).map(element));
    for key in (0..ARTIFACTS_PER_ELEMENT).map(key) {
        let file = builder.blob(key.clone());
        let files = directory(&mut builder, Entry::File, &[file]);
        let digests = [builder.artifact(&success(&key, files, file)), files, file];
        pushes.extend(
            elements
                .chunks(URIS_PER_PUSH)
                .map(|names| (names, key.clone(), digests)),
        );
    }
    upload(&mut builder, node).await?;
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
    let mut builder = ArtifactBuilder::default();
    let log = builder.blob("\x1b[1mcc\x1b[0m -c file.c\n".repeat(200_000));
    let mut files =
        Vec::from_iter((0..count).map(|number| builder.blob(sample(number as u64, 1_000))));
    let image = builder.blob(sample(0, IMAGE_MIB << 20));
    let mut trees = vec![
        ("large/1", nested(&mut builder, &files)),
        ("flat/1", directory(&mut builder, Entry::File, &files)),
        ("image/1", directory(&mut builder, Entry::File, &[image])),
    ];
    files.iter_mut().step_by(100).for_each(|file| *file = log);
    trees.push(("large/2", nested(&mut builder, &files)));
    for (number, (name, tree)) in trees.into_iter().enumerate() {
        let artifact = builder.artifact(&ArtifactMessage {
            build_deps: dependencies(number),
            ..success(&name[name.len() - 1..], tree, log)
        });
        upload(&mut builder, node).await?;
        let names = [format!("os/{name}")].into_iter();
        node.push_blob(push(names, [artifact, tree, log])).await?;
    }
    Ok(())
}
