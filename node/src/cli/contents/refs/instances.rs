//! Warns when a selection spans instances, since one of them may belong to untrusted builds.

use std::collections::{BTreeMap, BTreeSet};

use weir_core::types::printable::printable;
use weir_monitor::status::count_text;

/// Maximum number of instances, and of keys per instance, that a warning names.
const MAX_LISTED: usize = 5;

/// The instances of the selected refs.
#[derive(Default)]
pub(super) struct Instances(BTreeMap<String, InstanceRefs>);

#[derive(Default)]
struct InstanceRefs {
    refs: u64,
    /// The entries of `--keys` that the instance has.
    keys: BTreeSet<String>,
}

impl Instances {
    pub(super) fn add(&mut self, instance: &str, keys: &[&str]) {
        let found = self.0.entry(instance.to_owned()).or_default();
        found.refs += 1;
        found.keys.extend(keys.iter().map(|key| (*key).to_owned()));
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        if self.0.len() < 2 {
            return Vec::new();
        }
        let counts = self
            .0
            .iter()
            .map(|(name, refs)| format!("{name:?} ({})", count_text(refs.refs, "ref")));
        let mut warnings = vec![format!(
            "the selection spans {} instances: {}; narrow it with --instance or --by",
            self.0.len(),
            list(counts.collect())
        )];
        let all: BTreeSet<_> = self.0.values().flat_map(|refs| &refs.keys).collect();
        let incomplete = self
            .0
            .iter()
            .filter(|(_, refs)| refs.keys.len() < all.len());
        for (name, found) in incomplete.take(MAX_LISTED) {
            let missing = all.iter().filter(|key| !found.keys.contains(**key));
            warnings.push(format!(
                "clients of the instance {name:?} get only {} of the {} keys; these were found in another instance: {}",
                found.keys.len(),
                all.len(),
                list(missing.map(|key| printable(key).into_owned()).collect())
            ));
        }
        warnings
    }
}

fn list(items: Vec<String>) -> String {
    match items.split_at_checked(MAX_LISTED) {
        Some((shown, rest @ [_, ..])) => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => items.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_only_another_instance_has_is_named() {
        let mut instances = Instances::default();
        instances.add("mr", &["base-key"]);
        instances.add("mr", &["app-key"]);
        assert!(instances.warnings().is_empty());
        instances.add("main", &["base-key"]);
        let [spans, missing] = instances.warnings().try_into().unwrap();
        assert!(
            spans.contains(r#""main" (1 ref), "mr" (2 refs)"#),
            "{spans}"
        );
        assert!(
            missing.contains("\"main\"") && missing.ends_with(": app-key"),
            "{missing}"
        );
    }
}
