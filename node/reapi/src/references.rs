//! The references of a ref. A push lists them but a fetch does not, so they are derived from the
//! message that the ref resolves to.

use prost::Message;
use weir_core::{Digest, Keyspace};
use weir_proto::{buildstream::v2::Artifact, reapi};
use weir_state::RefKind;

use crate::digest;

const ARTIFACT_URN: &str = "urn:fdc:buildstream.build:2020:artifact:";
const SOURCE_URN: &str = "urn:fdc:buildstream.build:2020:source:";

/// BuildStream's messages that name other blobs.
#[derive(Clone, Copy)]
pub enum Format {
    Artifact,
    Source,
}

/// The blobs and directories that a message names, except empty ones.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct References {
    pub blobs: Vec<Digest>,
    pub directories: Vec<Digest>,
    /// Build tree, sources and build root: clients pull them only on request, and often do not
    /// push them.
    pub optional: Vec<Digest>,
}

/// The field of BuildStream's Source message that names blobs.
#[derive(Message)]
struct Source {
    #[prost(message, optional, tag = "2")]
    files: Option<reapi::Digest>,
}

impl Format {
    /// The format of the target of a ref; `None` if it is opaque or a directory.
    pub fn of(kind: RefKind, uri: &str) -> Option<Self> {
        match kind {
            RefKind::Blob if uri.starts_with(ARTIFACT_URN) => Some(Self::Artifact),
            RefKind::Blob if uri.starts_with(SOURCE_URN) => Some(Self::Source),
            _ => None,
        }
    }

    /// The references in a message; `None` if it is malformed.
    pub fn references(self, bytes: &[u8], space: Keyspace) -> Option<References> {
        match self {
            Self::Source => Some(References {
                directories: parse(Source::decode(bytes).ok()?.files, space)?,
                ..References::default()
            }),
            Self::Artifact => {
                let artifact = Artifact::decode(bytes).ok()?;
                let metadata = [
                    artifact.public_data,
                    artifact.low_diversity_meta,
                    artifact.high_diversity_meta,
                ];
                let logs = artifact.logs.into_iter().map(|log| log.digest);
                let trees = [artifact.buildtree, artifact.sources, artifact.buildroot];
                let sandboxes = artifact.buildsandbox.unwrap_or_default().subsandbox_digests;
                Some(References {
                    blobs: parse(metadata.into_iter().chain(logs).flatten(), space)?,
                    directories: parse(artifact.files, space)?,
                    optional: parse(trees.into_iter().flatten().chain(sandboxes), space)?,
                })
            }
        }
    }
}

fn parse(wire: impl IntoIterator<Item = reapi::Digest>, space: Keyspace) -> Option<Vec<Digest>> {
    let non_empty = wire.into_iter().filter(|digest| digest.size_bytes != 0);
    let parse = |digest| Some(digest::parse(&digest).ok()?.within(space));
    non_empty.map(parse).collect()
}
