//! Lists projects and elements. Refs are sorted by exactly these components, so finding
//! each name takes one seek, however many refs it has, and no index is needed.

use weir_core::Error;
use weir_metadata::{
    Ref, RefKey, RefKind,
    consensus::Consensus,
    refs::artifact_name::{ArtifactName, FORMATS},
};

use super::Instance;

/// Iterator over the distinct prefixes of artifact names: `PROJECT`, or `PROJECT/ELEMENT`.
pub(super) struct Names<'a> {
    instance: &'a Instance,
    /// Prefix shared by all returned names.
    prefix: String,
    segments: usize,
    /// Seek position, which sorts before the artifacts of the next name.
    after: String,
    /// Whether each of [`FORMATS`] may have more names.
    has_more: [bool; FORMATS.len()],
}

impl<'a> Names<'a> {
    /// Creates an iterator that starts after the name `after`, or at the first name if `after` is
    /// empty.
    pub(super) fn new(
        instance: &'a Instance,
        prefix: String,
        segments: usize,
        after: &str,
    ) -> Self {
        let seek_past = Some(after).filter(|key| !key.is_empty()).map(seek_past);
        Self {
            instance,
            after: seek_past.unwrap_or_default().max(prefix.clone()),
            prefix,
            segments,
            has_more: [true; FORMATS.len()],
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<String>, Error> {
        let mut names = Vec::new();
        for (format, has_more) in FORMATS.into_iter().zip(&mut self.has_more) {
            if *has_more {
                let name = self.instance.first_artifact(format, &self.after).await?;
                let name = name.filter(|name| name.starts_with(&self.prefix));
                *has_more = name.is_some();
                names.extend(name);
            }
        }
        let Some(first) = names.into_iter().min() else {
            return Ok(None);
        };
        let name = Vec::from_iter(first.split('/').take(self.segments)).join("/");
        self.after = seek_past(&name);
        Ok(Some(name))
    }
}

/// Returns a string that sorts after every `NAME/…`, since `0` follows `/` in ASCII.
fn seek_past(name: &str) -> String {
    format!("{name}0")
}

pub(super) async fn first_after(
    consensus: &dyn Consensus,
    key: &RefKey,
) -> Result<Option<(RefKey, Ref)>, Error> {
    Ok(consensus.applied_refs(Some(key), 1).await?.pop())
}

impl Instance {
    pub(super) fn key(&self, (kind, prefix): (RefKind, &str), name: &str) -> RefKey {
        RefKey::new(kind, &*self.name, [prefix, name].concat(), Vec::new())
    }

    /// Returns the name of the first artifact of a format that sorts after `after`.
    async fn first_artifact(
        &self,
        format: (RefKind, &str),
        after: &str,
    ) -> Result<Option<String>, Error> {
        let mut after = self.key(format, after);
        while let Some((key, _)) = first_after(&*self.parts().consensus, &after).await?
            && (key.kind, &*key.instance) == (format.0, self.name())
            && key.uri.starts_with(format.1)
        {
            match ArtifactName::of(&key).filter(|_| key.qualifiers.is_empty()) {
                Some(name) => return Ok(Some(name.to_string())),
                None => after = key,
            }
        }
        Ok(None)
    }
}
