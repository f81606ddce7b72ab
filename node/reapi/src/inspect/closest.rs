//! Selects the earlier artifact to compare a rebuild with.
//!
//! A project that builds several variants, such as architectures, pushes them alternately, so the
//! previous artifact is often of another variant. Artifacts do not record their variant, but the
//! inputs that define a variant are older than the inputs that have just changed. Of two earlier
//! artifacts, the closer one is therefore the one that differs from the new artifact only in more
//! recently introduced inputs.

use futures::{StreamExt, TryStreamExt, stream};

use super::{
    Artifact, Error, Source, Target, artifact::optional_yaml, comparison::ignore_jobs, yaml::Values,
};

/// Maximum number of earlier artifacts that are considered.
pub const MAX_CANDIDATES: usize = 24;

const MAX_CONCURRENT_READS: usize = 8;

/// The recorded inputs of an artifact, most significant first: its settings, then the keys of its
/// dependencies.
type Inputs = [Values; 2];

/// Returns the index of the artifact in `earlier` (newest first) that is closest to `new`. Ties go
/// to the newest, and unreadable artifacts rank last.
pub async fn closest(
    source: &dyn Source,
    new: &Artifact,
    earlier: &[(String, Target)],
) -> Result<usize, Error> {
    if earlier.len() < 2 {
        return Ok(0);
    }
    let own = inputs(source, new).await?;
    let mut reads = Vec::new();
    for (name, target) in earlier.iter().take(MAX_CANDIDATES) {
        reads.push(differences(source, name, *target, &own));
    }
    let reads = stream::iter(reads).buffered(MAX_CONCURRENT_READS);
    let differences: Vec<_> = reads.try_collect().await?;
    let readable = differences.iter().enumerate();
    let readable =
        Vec::from_iter(readable.filter_map(|(index, same)| Some((index, same.as_ref()?))));
    let distance = |of: &[Vec<bool>; 2], kind: usize| -> usize {
        let age = |input: usize| readable.iter().rposition(|(_, same)| !same[kind][input]);
        let differing = (0..of[kind].len()).filter(|input| of[kind][*input]);
        differing.filter_map(age).map(|age| age + 1).sum()
    };
    let closest = (readable.iter()).min_by_key(|(_, same)| [distance(same, 0), distance(same, 1)]);
    Ok(closest.map_or(0, |(index, _)| *index))
}

/// Returns, for each input of the new artifact, whether the given earlier artifact differs in it.
/// Returns `None` if that artifact is unreadable.
async fn differences(
    source: &dyn Source,
    name: &str,
    target: Target,
    new: &Inputs,
) -> Result<Option<[Vec<bool>; 2]>, Error> {
    let read = async { inputs(source, &Artifact::read(source, name, target).await?).await };
    let [settings, dependencies] = match read.await {
        Ok(inputs) => inputs,
        Err(error @ Error::Unavailable(_)) => return Err(error),
        Err(_) => return Ok(None),
    };
    let mut settings = [settings, new[0].clone()];
    ignore_jobs(&mut settings);
    let differ = |old: &Values, new: &Values| {
        Vec::from_iter(new.iter().map(|(path, value)| old.get(path) != Some(value)))
    };
    let settings = differ(&settings[0], &new[0]);
    Ok(Some([settings, differ(&dependencies, &new[1])]))
}

async fn inputs(source: &dyn Source, artifact: &Artifact) -> Result<Inputs, Error> {
    let mut settings = Values::new();
    for file in artifact.metadata {
        settings.extend(optional_yaml(source, file).await?);
    }
    let dependencies = artifact.dependencies.iter();
    let dependencies = dependencies.map(|dependency| (dependency.artifact_name(), String::new()));
    Ok([settings, dependencies.collect()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inspect::testing::Memory;

    /// Returns the position of the artifact that is closest to the last one. `history` gives each
    /// artifact's dependency key and variables, oldest first.
    async fn chosen(history: &[(&str, &str)]) -> usize {
        let mut source = Memory::default();
        let mut all = Vec::new();
        for (key, (dependency, variables)) in history.iter().enumerate() {
            let name = ("app", &*key.to_string());
            let blob = source.artifact(name, &[("lib", dependency)], variables, &[]);
            all.insert(0, (format!("os/app/{key}"), Target::Message(blob)));
        }
        let new = Artifact::find(&source, &all[0].0).await.unwrap();
        history.len() - 2 - closest(&source, &new, &all[1..]).await.unwrap()
    }

    #[tokio::test]
    async fn a_rebuild_is_compared_with_its_own_variant_in_whatever_order_they_were_pushed() {
        let [x86, arm] = ["arch: x86, level: 2", "arch: arm, level: 2"];
        let [new_x86, new_arm] = ["arch: x86, level: 3", "arch: arm, level: 3"];
        for (history, expected) in [
            // A variable has changed.
            (&[("a", x86), ("a", arm), ("a", new_x86)][..], 0),
            (&[("a", x86), ("a", arm), ("a", new_arm), ("a", new_x86)], 0),
            (&[("a", x86), ("a", arm), ("a", new_x86), ("a", new_arm)], 1),
            // A dependency has changed.
            (
                &[("a", x86), ("b", arm), ("c", x86), ("d", arm), ("e", x86)],
                2,
            ),
            // The variants differ only in a dependency, and the sources have changed.
            (&[("a", x86), ("b", x86), ("a", x86)], 0),
            // There is one variant.
            (&[("a", x86), ("b", x86), ("c", new_x86)], 1),
        ] {
            assert_eq!(chosen(history).await, expected, "{history:?}");
        }
    }
}
