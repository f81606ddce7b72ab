//! Protects: a comparison names exactly the elements whose own inputs changed.

use std::collections::BTreeSet;

use super::*;
use crate::inspect::testing::Memory;

/// Stores the artifacts of a project, with the keys that BuildStream would give them.
#[derive(Default)]
struct Project {
    memory: Memory,
    /// The strong and the weak key of each element of the current night.
    keys: HashMap<String, [String; 2]>,
}

impl Project {
    /// Stores an element with sources.
    fn package(&mut self, name: &str, version: usize, dependencies: &[&str]) {
        let inputs = format!("{name} {version} {dependencies:?}");
        let log = "START Staging sources\n";
        self.store(name, &inputs, &version.to_string(), dependencies, log);
    }

    /// Stores a composition, and returns the name of its artifact.
    fn compose(&mut self, name: &str, dependencies: &[&str]) -> String {
        let weak_keys = dependencies
            .iter()
            .map(|dependency| &*self.keys[*dependency][1]);
        let inputs = String::from_iter(weak_keys);
        let log = "START Creating composition\n";
        self.store(name, &inputs, &inputs, dependencies, log)
    }

    fn store(&mut self, name: &str, inputs: &str, file: &str, below: &[&str], log: &str) -> String {
        let hash = |text: &str| weir_core::Digest::of(text.as_bytes()).hash_hex();
        let below = Vec::from_iter(below.iter().map(|text| (*text, &*self.keys[*text][0])));
        let weak = hash(inputs);
        let strong = hash(&format!("{inputs} {below:?}"));
        let files = [("file", file)];
        (self.memory).build((name, &strong), &weak, &below, "", &files, log);
        let artifact = format!("os/{name}/{strong}");
        self.keys.insert(name.into(), [strong, weak]);
        artifact
    }
}

/// Builds two nights, and returns the causes of the artifact that `night` returns, with their
/// numbers of rebuilds.
async fn causes(night: impl Fn(&mut Project, usize) -> String) -> Vec<(String, usize)> {
    let mut project = Project::default();
    let [old, new] = [0, 1].map(|number| night(&mut project, number));
    let source = &project.memory;
    let first = Artifact::find(source, &old).await.unwrap();
    let second = Artifact::find(source, &new).await.unwrap();
    let comparison = Comparison::of(source, (&old, &first), (&new, &second));
    let comparison = comparison.await.unwrap();
    assert!(!comparison.is_partial);
    let causes = comparison.causes();
    Vec::from_iter(
        causes.map(|cause| (cause.changed.element().replace(".bst", ""), cause.rebuilds)),
    )
}

#[tokio::test]
async fn an_update_above_another_is_a_cause_and_a_composition_is_not() {
    let found = causes(|project, night| {
        project.package("glibc", night, &[]);
        project.package("openssl", night, &["glibc"]);
        project.package("curl", 0, &["glibc", "openssl"]);
        project.compose("root", &["curl", "glibc", "openssl"]);
        project.compose("image", &["root"])
    });
    let expected = [("glibc".into(), 5), ("openssl".into(), 4)];
    assert_eq!(found.await, expected);
}

#[tokio::test]
async fn a_new_dependency_is_a_cause_only_where_it_was_added() {
    let found = causes(|project, night| {
        project.package("zstd", 0, &[]);
        let added = &["zstd"][..night];
        project.package("openssl", 0, added);
        project.package("curl", 0, &[added, &["openssl"]].concat());
        project.package("git", night, &[added, &["openssl", "curl"]].concat());
        project.compose("image", &[added, &["openssl", "curl", "git"]].concat())
    });
    assert_eq!(found.await, [("openssl".into(), 4), ("git".into(), 2)]);
}

/// Package N depends on N / 2, N / 4 and so on, and every twentieth package is updated.
#[tokio::test]
async fn all_updates_among_thousands_of_elements_are_named() {
    const PACKAGES: usize = 8_400;
    let names = Vec::from_iter((0..PACKAGES).map(|number| format!("lib{number}.0")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let found = causes(|project, night| {
        for (number, name) in names.iter().enumerate() {
            let halves =
                std::iter::successors(Some(number), |number| (*number > 0).then_some(number / 2));
            let below = Vec::from_iter(halves.skip(1).map(|index| names[index]));
            project.package(name, night * usize::from(number % 20 == 0), &below);
        }
        project.compose("image", &names)
    });
    let found = found.await;
    assert_eq!(found[0], (names[0].into(), PACKAGES + 1));
    assert!(found.is_sorted_by_key(|(_, rebuilds)| Reverse(*rebuilds)));
    assert_eq!(
        BTreeSet::from_iter(found.iter().map(|(name, _)| &**name)),
        BTreeSet::from_iter(names.iter().copied().step_by(20))
    );
}
