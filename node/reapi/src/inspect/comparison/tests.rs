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
        let weak_keys = dependencies.iter().map(|it| &*self.keys[*it][1]);
        let inputs = String::from_iter(weak_keys);
        let log = "START Creating composition\n";
        self.store(name, &inputs, &inputs, dependencies, log)
    }

    fn store(&mut self, name: &str, inputs: &str, file: &str, below: &[&str], log: &str) -> String {
        let hash = |text: &str| weir_core::Digest::of(text.as_bytes()).hash_hex();
        let below = Vec::from_iter(below.iter().map(|it| (*it, &*self.keys[*it][0])));
        let (weak, strong) = (hash(inputs), hash(&format!("{inputs} {below:?}")));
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
    Vec::from_iter(causes.map(|it| (it.changed.element().replace(".bst", ""), it.rebuilds)))
}

#[tokio::test]
async fn an_update_above_another_is_a_cause_and_a_composition_is_not() {
    let found = causes(|it, night| {
        it.package("glibc", night, &[]);
        it.package("openssl", night, &["glibc"]);
        it.package("curl", 0, &["glibc", "openssl"]);
        it.compose("root", &["curl", "glibc", "openssl"]);
        it.compose("image", &["root"])
    });
    let expected = [("glibc".into(), 5), ("openssl".into(), 4)];
    assert_eq!(found.await, expected);
}

#[tokio::test]
async fn a_new_dependency_is_a_cause_only_where_it_was_added() {
    let found = causes(|it, night| {
        it.package("zstd", 0, &[]);
        let added = &["zstd"][..night];
        it.package("openssl", 0, added);
        it.package("curl", 0, &[added, &["openssl"]].concat());
        it.package("git", night, &[added, &["openssl", "curl"]].concat());
        it.compose("image", &[added, &["openssl", "curl", "git"]].concat())
    });
    assert_eq!(found.await, [("openssl".into(), 4), ("git".into(), 2)]);
}

/// Package N depends on N / 2, N / 4 and so on, and every twentieth package is updated.
#[tokio::test]
async fn all_updates_among_thousands_of_elements_are_named() {
    const PACKAGES: usize = 8_400;
    let names = Vec::from_iter((0..PACKAGES).map(|number| format!("lib{number}.0")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let found = causes(|it, night| {
        for (number, name) in names.iter().enumerate() {
            let halves = std::iter::successors(Some(number), |it| (*it > 0).then_some(it / 2));
            let below = Vec::from_iter(halves.skip(1).map(|it| names[it]));
            it.package(name, night * usize::from(number % 20 == 0), &below);
        }
        it.compose("image", &names)
    });
    let found = found.await;
    assert_eq!(found[0], (names[0].into(), PACKAGES + 1));
    assert!(found.is_sorted_by_key(|(_, rebuilds)| Reverse(*rebuilds)));
    assert_eq!(
        BTreeSet::from_iter(found.iter().map(|(name, _)| &**name)),
        BTreeSet::from_iter(names.iter().copied().step_by(20))
    );
}
