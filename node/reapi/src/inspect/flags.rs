//! Determines whether a ref is a failed build, and whether its key is a weak key.

use weir_core::Digest;
use weir_metadata::{RefFlags, RefKey, RefKind, refs::artifact_name::ArtifactName};

use super::{Artifact, Error, Part, Source, Target};

/// The build outcome and weak key recorded in an artifact.
#[derive(Clone, Default, Debug)]
pub struct Build {
    has_failed: bool,
    /// The strong key, or empty if the target is not an artifact.
    pub strong_key: String,
    /// The weak key, unless it is also the strong key.
    weak_key: Option<String>,
    /// The trees that BuildStream stages sources in, unless they are absent or empty.
    pub source_parts: Vec<Part>,
}

impl Build {
    /// Reads the target of a ref. Any blob can be pushed under an artifact name; one that is not an
    /// artifact counts as a successful build under a strong key.
    pub async fn read(source: &dyn Source, kind: RefKind, target: Digest) -> Result<Self, Error> {
        let target = match kind {
            RefKind::Blob => Target::Message(target),
            RefKind::Directory | RefKind::BuildStream1 => Target::Directory(target),
        };
        match Artifact::read(source, "", target).await {
            Ok(artifact) => Ok(artifact.into()),
            Err(Error::Unreadable(_) | Error::NotFound(_)) => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    /// Returns the flags for a ref to this build under `key`. They are empty if the key is not an
    /// artifact name.
    pub fn flags(&self, key: &RefKey) -> RefFlags {
        let Some(name) = ArtifactName::of(key) else {
            return RefFlags::empty();
        };
        let mut flags = RefFlags::INSPECTED;
        flags.set(RefFlags::FAILED, self.has_failed);
        flags.set(RefFlags::WEAK, self.weak_key.as_deref() == Some(name.key));
        flags
    }
}

impl From<Artifact> for Build {
    fn from(artifact: Artifact) -> Self {
        Self {
            source_parts: [Part::Sources, Part::Buildtree, Part::Buildroot]
                .into_iter()
                .filter(|part| artifact.tree(*part).is_ok_and(|root| !root.is_empty_blob()))
                .collect(),
            has_failed: !artifact.succeeded,
            weak_key: Some(artifact.weak_key).filter(|key| *key != artifact.strong_key),
            strong_key: artifact.strong_key,
        }
    }
}
