//! Finds the blobs and trees that BuildStream's messages refer to.
//!
//! A push lists these digests but not the artifact part that each belongs to, and a fetch lists
//! nothing. They are therefore derived from the message that a ref resolves to.

use std::collections::HashMap;

use prost::Message;
use weir_core::{Digest, Keyspace};
use weir_metadata::{
    RefKind,
    refs::{artifact_name, manifest::ArtifactParts},
};
use weir_proto::{buildstream::v2::Artifact, reapi};

use crate::digest;

/// The URI prefix of BuildStream source refs.
pub const SOURCE_PREFIX: &str = "urn:fdc:buildstream.build:2020:source:";

/// The parts of an artifact that BuildStream pulls only on request. It pushes refs without them.
pub const OPTIONAL: ArtifactParts = ArtifactParts::BUILD_TREE
    .union(ArtifactParts::SOURCES)
    .union(ArtifactParts::BUILD_ROOT);

/// The types of BuildStream messages that refer to other blobs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Artifact,
    Source,
}

/// BuildStream's `Source` message, reduced to the field that refers to blobs.
#[derive(Message)]
pub struct Source {
    #[prost(message, optional, tag = "2")]
    pub files: Option<reapi::Digest>,
}

/// The blobs and trees that a message refers to, excluding empty blobs and malformed digests. The
/// tree of the artifact's files comes first.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct References {
    pub blobs: Vec<(Digest, ArtifactParts)>,
    pub trees: Vec<(Digest, ArtifactParts)>,
}

impl Format {
    /// Returns the message format of a ref's target, or `None` if the target is opaque or a
    /// directory.
    pub fn of(kind: RefKind, uri: &str) -> Option<Self> {
        match kind {
            RefKind::Blob if uri.starts_with(artifact_name::PREFIX) => Some(Self::Artifact),
            RefKind::Blob if uri.starts_with(SOURCE_PREFIX) => Some(Self::Source),
            _ => None,
        }
    }

    /// Extracts the references from a message. Any blob can be pushed under any URI, so a blob that
    /// does not decode yields no references.
    pub fn references(self, bytes: &[u8], space: Keyspace) -> References {
        let mut references = References::default();
        let add = |list: &mut Vec<_>, part, field: Option<&reapi::Digest>| {
            let named = digest::within(field, space).filter(|digest| !digest.is_empty_blob());
            list.extend(named.map(|digest| (digest, part)));
        };
        let References { blobs, trees } = &mut references;
        if self == Self::Source {
            let source = Source::decode(bytes).unwrap_or_default();
            add(trees, ArtifactParts::OTHER, source.files.as_ref());
            return references;
        }
        let artifact = Artifact::decode(bytes).unwrap_or_default();
        add(trees, ArtifactParts::FILES, artifact.files.as_ref());
        add(
            trees,
            ArtifactParts::BUILD_TREE,
            artifact.buildtree.as_ref(),
        );
        add(trees, ArtifactParts::SOURCES, artifact.sources.as_ref());
        add(
            trees,
            ArtifactParts::BUILD_ROOT,
            artifact.buildroot.as_ref(),
        );
        for sandbox in &artifact.buildsandbox.unwrap_or_default().subsandbox_digests {
            add(trees, ArtifactParts::BUILD_ROOT, Some(sandbox));
        }
        for metadata in [
            artifact.public_data,
            artifact.low_diversity_meta,
            artifact.high_diversity_meta,
        ] {
            add(blobs, ArtifactParts::OTHER, metadata.as_ref());
        }
        for log in &artifact.logs {
            add(blobs, ArtifactParts::LOGS, log.digest.as_ref());
        }
        references
    }
}

impl References {
    /// Returns, for each digest, all artifact parts that it belongs to.
    pub fn parts(&self) -> HashMap<Digest, ArtifactParts> {
        let mut parts: HashMap<_, ArtifactParts> = HashMap::new();
        for (digest, part) in self.blobs.iter().chain(&self.trees) {
            *parts.entry(*digest).or_default() |= *part;
        }
        parts
    }
}

/// Returns the digests in a [`References`] list that belong to any of `parts`.
pub fn in_parts(list: &[(Digest, ArtifactParts)], parts: ArtifactParts) -> Vec<Digest> {
    let wanted = list.iter().filter(|(_, part)| parts.contains(*part));
    wanted.map(|(digest, _)| *digest).collect()
}

#[cfg(test)]
mod tests {
    use weir_proto::buildstream::v2::artifact::{LogFile, SandboxState};

    use super::*;

    /// An import element uses the same tree for its files and its sources.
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
            (6, ArtifactParts::OTHER),
            (7, ArtifactParts::OTHER),
        ];
        let expected = expected.map(|(number, parts)| (digest(number), parts));
        let read = |format: Format, bytes: &[u8]| format.references(bytes, Keyspace::SHARED);
        let named = read(Format::Artifact, &artifact.encode_to_vec());
        assert_eq!(named.parts(), HashMap::from(expected));
        let all = ArtifactParts::all();
        assert_eq!(in_parts(&named.blobs, all), [6, 7, 4].map(digest));
        assert_eq!(in_parts(&named.trees, all), [1, 2, 1, 3, 5].map(digest));
        assert_eq!(in_parts(&named.trees, !OPTIONAL), [digest(1)]);
        assert_eq!(read(Format::Artifact, b"#!/bin/sh"), References::default());
        let source = read(Format::Source, &Source { files: wire(8) }.encode_to_vec());
        assert_eq!(source.trees, [(digest(8), ArtifactParts::OTHER)]);
    }
}
