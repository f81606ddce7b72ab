//! Parts of a BuildStream artifact, by the Artifact message that its ref resolves to.
//!
//! A push lists the directories and logs of an artifact, but not which is which.

use std::collections::HashMap;

use prost::Message;
use weir_core::{Digest, Keyspace};
use weir_proto::{buildstream::v2::Artifact, reapi};
use weir_state::refs::manifest::ArtifactParts;

use crate::digest;

/// The parts of an artifact that BuildStream pulls only on request. It pushes refs without them.
pub const OPTIONAL: ArtifactParts = ArtifactParts::BUILD_TREE
    .union(ArtifactParts::SOURCES)
    .union(ArtifactParts::BUILD_ROOT);

/// Parts of the digests in an Artifact message, which name blobs of this keyspace; none if the
/// bytes are no such message.
pub fn parts(space: Keyspace, bytes: &[u8]) -> HashMap<Digest, ArtifactParts> {
    let artifact = Artifact::decode(bytes).unwrap_or_default();
    let mut parts: HashMap<Digest, ArtifactParts> = HashMap::new();
    let mut add = |part: ArtifactParts, digest: &reapi::Digest| {
        if let Ok(digest) = digest::parse(digest) {
            *parts.entry(digest.within(space)).or_default() |= part;
        }
    };
    for (part, digest) in [
        (ArtifactParts::FILES, &artifact.files),
        (ArtifactParts::BUILD_TREE, &artifact.buildtree),
        (ArtifactParts::SOURCES, &artifact.sources),
        (ArtifactParts::BUILD_ROOT, &artifact.buildroot),
    ] {
        digest.iter().for_each(|digest| add(part, digest));
    }
    for log in &artifact.logs {
        let digest = log.digest.iter();
        digest.for_each(|digest| add(ArtifactParts::LOGS, digest));
    }
    let sandboxes = artifact.buildsandbox.unwrap_or_default();
    for digest in &sandboxes.subsandbox_digests {
        add(ArtifactParts::BUILD_ROOT, digest);
    }
    parts
}

/// The blobs and the directories that an Artifact message names, as a push lists them; none if
/// the bytes are no such message.
pub fn references(bytes: &[u8]) -> Option<(Vec<reapi::Digest>, Vec<reapi::Digest>)> {
    let artifact = Artifact::decode(bytes).ok()?;
    artifact.low_diversity_meta.as_ref()?;
    let sandboxes = artifact.buildsandbox.unwrap_or_default();
    let trees = [
        artifact.files,
        artifact.buildtree,
        artifact.sources,
        artifact.buildroot,
    ];
    let trees = trees.into_iter().flatten();
    let blobs = [
        artifact.public_data,
        artifact.low_diversity_meta,
        artifact.high_diversity_meta,
    ];
    let logs = artifact.logs.into_iter().filter_map(|log| log.digest);
    Some((
        blobs.into_iter().flatten().chain(logs).collect(),
        trees.chain(sandboxes.subsandbox_digests).collect(),
    ))
}

#[cfg(test)]
mod tests {
    use weir_proto::buildstream::v2::artifact::{LogFile, SandboxState};

    use super::*;

    /// An import element has the same tree as files and as sources.
    #[test]
    fn each_tree_and_log_is_in_its_parts() {
        let digest = |number: u8| Digest::of(&[number]);
        let wire = |number| Some(digest::to_wire(digest(number)));
        let artifact = Artifact {
            files: wire(1),
            sources: wire(1),
            buildtree: wire(2),
            buildroot: wire(3),
            logs: vec![LogFile { digest: wire(4) }, LogFile { digest: None }],
            buildsandbox: Some(SandboxState {
                subsandbox_digests: wire(5).into_iter().collect(),
            }),
            public_data: None,
            low_diversity_meta: wire(6),
            high_diversity_meta: wire(7),
        };
        let expected = [
            (1, ArtifactParts::FILES | ArtifactParts::SOURCES),
            (2, ArtifactParts::BUILD_TREE),
            (3, ArtifactParts::BUILD_ROOT),
            (4, ArtifactParts::LOGS),
            (5, ArtifactParts::BUILD_ROOT),
        ];
        let expected = expected.map(|(number, parts)| (digest(number), parts));
        assert_eq!(
            parts(Keyspace::SHARED, &artifact.encode_to_vec()),
            HashMap::from(expected)
        );
        assert_eq!(parts(Keyspace::SHARED, b"#!/bin/sh"), HashMap::new());
        let named = references(&artifact.encode_to_vec());
        let wires = |numbers: &[u8]| {
            numbers
                .iter()
                .filter_map(|it| wire(*it))
                .collect::<Vec<_>>()
        };
        assert_eq!(named, Some((wires(&[6, 7, 4]), wires(&[1, 2, 1, 3, 5]))));
        assert_eq!(references(b""), None);
    }
}
