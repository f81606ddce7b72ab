//! Compares an old and a new artifact of one element.
//!
//! A cache key covers more than an artifact records. Commands and plugin options are never
//! recorded, and sources only together with a build tree. An artifact also records more than its
//! key covers, such as every variable of the project.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::join;
use serde::Serialize;
use weir_core::Digest;

use crate::inspect::{
    Artifact, Error, Source, artifact::optional_yaml, file_changes::FileChanges, log, yaml::Values,
};

/// The sentence to display after the causes if [`Changed::is_unexplained`] holds for one of them.
pub const UNRECORDED_CHANGE: &str = "No recorded input differs where none is listed, so the sources, commands or plugin options changed";

/// Limits on the number of differences recorded for one element, and on the length of each value.
const MAX_DIFFERENCES: usize = 50;
const MAX_VALUE_CHARACTERS: usize = 500;

/// The comparison of an old and a new artifact of one element.
#[derive(Clone, Debug, Serialize)]
pub struct Changed {
    /// The chain of dependencies from the top-level element to this one, inclusive.
    pub path: Vec<String>,
    /// `old` and `new` are the names of the two artifacts.
    pub old: String,
    pub new: String,
    pub differences: Vec<Difference>,
    pub more_differences: usize,
    pub changed_dependencies: Vec<Arc<ChangedDependency>>,
    pub files_differ: bool,
    /// The reason why the artifacts could not be compared, if any.
    pub(crate) error: Option<String>,
    #[serde(skip)]
    pub(super) weak_key_differs: bool,
    /// Whether the element has sources. It is only determined if the weak key and a dependency have
    /// both changed.
    #[serde(skip)]
    pub(super) has_sources: bool,
}

/// A recorded input that was changed, added or removed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Difference {
    /// The kind of input: `variable`, `environment`, `sandbox`, `public data`, `source`,
    /// `dependency` or `workspace`.
    pub kind: &'static str,
    pub name: String,
    pub old: Option<String>,
    pub new: Option<String>,
}

/// A dependency whose key differs between two artifacts, with the names of its old and new
/// artifact.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize)]
pub struct ChangedDependency {
    pub element: String,
    pub old: String,
    pub new: String,
}

impl Changed {
    pub(super) fn between(path: Vec<String>, old: &str, new: &str) -> Self {
        Self {
            path,
            old: old.to_owned(),
            new: new.to_owned(),
            differences: Vec::new(),
            more_differences: 0,
            changed_dependencies: Vec::new(),
            files_differ: false,
            error: None,
            weak_key_differs: false,
            has_sources: false,
        }
    }

    /// Returns the element's name as its dependents refer to it, or else as it appears in the
    /// artifact name.
    pub fn element(&self) -> &str {
        let in_name = || self.new.split('/').nth(1).unwrap_or(&self.new);
        self.path.last().map_or_else(in_name, String::as_str)
    }

    /// Returns `true` if the key has changed although no recorded input has.
    pub fn is_unexplained(&self) -> bool {
        self.error.is_none() && self.differences.is_empty() && self.old != self.new
    }

    /// Returns a sentence to display if the comparison failed or the key is the same.
    pub fn verdict(&self) -> Option<String> {
        match &self.error {
            Some(error) => Some(format!("It cannot be compared: {error}")),
            None if !self.differences.is_empty() || self.old != self.new => None,
            None if self.files_differ => {
                Some("Both builds have the same key, but produced different files".into())
            }
            None => Some("Both have the same key and the same files".into()),
        }
    }

    /// Returns a note to display with the differences if some of them may not have affected the
    /// key.
    pub fn caveat(&self) -> Option<&'static str> {
        let has_variable = self
            .differences
            .iter()
            .any(|difference| difference.kind == "variable");
        (has_variable && self.old != self.new)
            .then_some("A variable counts only if the element's commands or settings use it")
    }

    /// Returns the names of the dependencies that only one of the artifacts has.
    pub(super) fn added_or_removed(&self) -> impl Iterator<Item = &str> {
        let differences = self.differences.iter();
        differences
            .filter_map(|difference| (difference.kind == "dependency").then_some(&*difference.name))
    }

    /// Returns the memory that this takes before it is compared.
    pub(super) fn name_bytes(&self) -> usize {
        let names = self.path.iter().chain([&self.old, &self.new]);
        size_of::<Self>()
            + names
                .map(|name| size_of::<String>() + name.len())
                .sum::<usize>()
    }

    pub(super) fn difference_bytes(&self) -> usize {
        let bytes = |difference: &Difference| {
            let values = difference
                .old
                .iter()
                .chain(&difference.new)
                .map(String::len);
            size_of::<Difference>() + difference.name.len() + values.sum::<usize>()
        };
        self.differences.iter().map(bytes).sum()
    }

    /// Reads and compares the two artifacts of a dependency. If one is missing, the error is
    /// recorded and only this branch of the comparison ends.
    pub(super) async fn follow(mut self, source: &dyn Source) -> Result<Self, Error> {
        let compared = async {
            let (old, new) = join!(
                Artifact::find(source, &self.old),
                Artifact::find(source, &self.new)
            );
            self.compare(source, &old?, &new?).await
        };
        match compared.await {
            Err(error @ Error::Unavailable(_)) => return Err(error),
            outcome => self.error = outcome.err().map(|error| error.to_string()),
        }
        Ok(self)
    }

    pub(super) async fn compare(
        &mut self,
        source: &dyn Source,
        old: &Artifact,
        new: &Artifact,
    ) -> Result<(), Error> {
        self.files_differ = old.files != new.files;
        self.compare_dependencies(old, new);
        // The weak key covers everything that the strong key does, except the keys of dependencies.
        self.weak_key_differs = old.weak_key != new.weak_key;
        if !self.changed_dependencies.is_empty() {
            if self.weak_key_differs {
                self.has_sources = log::has_staged_sources(source, new.log).await?;
            } else if !new.weak_key.is_empty() {
                return Ok(());
            }
        }
        if old.is_workspaced != new.is_workspaced {
            let [old, new] =
                [old, new].map(|artifact| artifact.is_workspaced.then(|| "open".to_owned()));
            self.add("workspace", "", old, new);
        }
        let metadata = old.metadata.into_iter().zip(new.metadata).map(Into::into);
        let mut metadata = read_differing(source, metadata.collect()).await?;
        ignore_jobs(&mut metadata);
        self.compare_values(&metadata, kind_of_metadata);
        let public = read_differing(source, vec![[old.public_data, new.public_data]]).await?;
        self.compare_values(&public, |name| ("public data", name));
        if old.sources.is_some() && new.sources.is_some() {
            let mut changes = FileChanges::new(old.sources, new.sources, "");
            let changes = match changes.take(source, MAX_DIFFERENCES + 1).await {
                // Retention rules may have trimmed the sources from an artifact.
                Err(Error::Missing(_) | Error::NotFound(_)) => Vec::new(),
                changes => changes?,
            };
            for change in changes {
                let how = format!("{} ({})", change.kind(), change.summary());
                self.add("source", &change.path, None, Some(how));
            }
        }
        Ok(())
    }

    fn compare_dependencies(&mut self, old: &Artifact, new: &Artifact) {
        let mut all = BTreeMap::<_, [Option<_>; 2]>::new();
        for (side, artifact) in [old, new].into_iter().enumerate() {
            for it in &artifact.dependencies {
                all.entry((&it.project, &it.element)).or_default()[side] = Some(it);
            }
        }
        for ((_, element), sides) in all {
            match sides {
                [Some(old), Some(new)] if old.key == new.key => {}
                [Some(old), Some(new)] => {
                    self.changed_dependencies.push(Arc::new(ChangedDependency {
                        element: element.clone(),
                        old: old.artifact_name(),
                        new: new.artifact_name(),
                    }))
                }
                sides => {
                    let [old, new] = sides.map(|side| Some(side?.key.clone()));
                    self.add("dependency", element, old, new);
                }
            }
        }
    }

    fn compare_values(
        &mut self,
        [old, new]: &[Values; 2],
        kind_of: fn(&str) -> (&'static str, &str),
    ) {
        for path in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            if old.get(path) != new.get(path) {
                let (kind, name) = kind_of(path);
                self.add(kind, name, old.get(path).cloned(), new.get(path).cloned());
            }
        }
    }

    fn add(&mut self, kind: &'static str, name: &str, old: Option<String>, new: Option<String>) {
        if self.differences.len() == MAX_DIFFERENCES {
            self.more_differences += 1;
            return;
        }
        let short = |text: String| match text.char_indices().nth(MAX_VALUE_CHARACTERS) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text,
        };
        self.differences.push(Difference {
            kind,
            name: short(name.to_owned()),
            old: old.map(short),
            new: new.map(short),
        });
    }
}

/// Reads the pairs of YAML files whose digests differ, and returns all their old and new values.
async fn read_differing(
    source: &dyn Source,
    pairs: Vec<[Option<Digest>; 2]>,
) -> Result<[Values; 2], Error> {
    let mut sides = [Values::new(), Values::new()];
    for pair in pairs.into_iter().filter(|[old, new]| old != new) {
        for (values, file) in sides.iter_mut().zip(pair) {
            values.extend(optional_yaml(source, file).await?);
        }
    }
    Ok(sides)
}

/// Ignores differences in `max-jobs`, and in values that differ only through it, such as
/// `MAKEFLAGS`. It depends on the machine, so BuildStream excludes it from cache keys.
pub(crate) fn ignore_jobs([old, new]: &mut [Values; 2]) {
    let jobs = |values: &Values| values.get("variables.max-jobs").cloned();
    let Some((before, after)) = jobs(old).zip(jobs(new)) else {
        return;
    };
    for (path, value) in old {
        if let Some(changed) = new.get(path)
            && value.replace(&before, &after) == *changed
        {
            value.clone_from(changed);
        }
    }
}

fn kind_of_metadata(path: &str) -> (&'static str, &str) {
    match path.split_once('.') {
        Some(("variables", name)) => ("variable", name),
        Some(("environment", name)) => ("environment", name),
        Some(("sandbox-config", name)) => ("sandbox", name),
        _ => ("metadata", path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_jobs_is_no_cause() {
        let values = |jobs: &str, level: &str| {
            let paths = [
                "variables.max-jobs",
                "environment.MAKEFLAGS",
                "environment.CFLAGS",
            ];
            let values = [jobs.to_owned(), format!("-j{jobs}"), format!("-O{level}")];
            Values::from_iter(paths.map(String::from).into_iter().zip(values))
        };
        let mut sides = [values("2", "2"), values("16", "3")];
        ignore_jobs(&mut sides);
        let mut changed = Changed::between(Vec::new(), "old", "new");
        changed.compare_values(&sides, kind_of_metadata);
        assert_eq!(
            Vec::from_iter(
                changed
                    .differences
                    .iter()
                    .map(|difference| &difference.name)
            ),
            ["CFLAGS"]
        );
    }
}
