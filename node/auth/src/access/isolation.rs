//! Per-instance settings: blob isolation, fallbacks and storage limits.
//!
//! An isolated instance stores its blobs in its own namespace, so identical content in two
//! instances is two separate blobs. Neither a response nor its timing reveals to other instances
//! what an isolated instance stores.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use serde::Deserialize;
use sha2::{Digest, Sha256};
use weir_core::{DigestFunction, Keyspace, types::units::parse_seconds};
use weir_metadata::refs::is_within;

use super::{Access, DocumentError};

/// The parent instance of all key-value cache spaces, which are named `kv/SPACE`.
pub const SPACES: &str = "kv";

/// Stands for a slash in the name of a space that has a fallback. In a URL, a slash begins the key.
const SPACE_SEPARATOR: &str = "~";

/// The settings of an instance, which also apply to the instances nested below it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Instance {
    pub(super) name: String,
    /// The value of the key `cas`, if the entry has one.
    pub(super) cas: Option<Cas>,
    namespace: u32,
    /// The digest function for requests that do not specify one.
    function: DigestFunction,
    /// The percentage of each node's store that the instance may use, or `None` for no limit.
    share: Option<u8>,
    /// The age at which the instance's key-value entries become cache misses, or `None` for no
    /// limit.
    max_age: Option<Duration>,
    /// The instance in which a miss is looked up again. An entry with one has no other settings,
    /// and inherits those of the enclosing entry.
    pub(super) fallback: Option<String>,
}

/// An `[[instance]]` entry of the access rules.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InstanceEntry {
    pub(super) name: String,
    cas: Option<Cas>,
    #[serde(default)]
    digest_function: DigestFunction,
    share: Option<String>,
    max_age: Option<String>,
    #[serde(default)]
    pub(super) fallback: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Cas {
    Shared,
    Isolated,
}

impl InstanceEntry {
    /// Validates this entry and checks it for conflicts with the earlier entries in `others`. The
    /// error describes the problem.
    pub(super) fn read(self, others: &[Instance]) -> Result<Instance, String> {
        let Self {
            name,
            cas,
            digest_function,
            share,
            max_age,
            fallback,
        } = self;
        let has_settings = cas == Some(Cas::Isolated)
            || digest_function != DigestFunction::default()
            || share.is_some()
            || max_age.is_some();
        if fallback.is_some() && has_settings {
            return Err("an entry with a fallback has no other settings, and inherits those of the instance above it".into());
        }
        if name.is_empty() || name.split('/').any(str::is_empty) {
            return Err("expected an instance name, as clients send it".into());
        }
        if others.iter().any(|known| known.name == name) {
            return Err("this name is defined twice".into());
        }
        let namespace = match cas {
            // `edit::complete` writes an inherited `cas` into each new document, so that stored
            // documents keep their meaning.
            None | Some(Cas::Shared) => 0,
            Some(Cas::Isolated) => namespace(&name),
        };
        if namespace > 0 && others.iter().any(|known| known.namespace == namespace) {
            return Err(
                "choose another name: this one hashes to the same namespace as another instance"
                    .into(),
            );
        }
        let percent = |text: &str| text.strip_suffix('%')?.parse().ok();
        let share = match share.as_deref().map(percent) {
            None => None,
            Some(_) if namespace == 0 => {
                return Err(
                    "share requires cas = \"isolated\": other instances share their blobs".into(),
                );
            }
            Some(Some(share @ 1..=100)) => Some(share),
            Some(_) => return Err("share: expected 1% to 100%".into()),
        };
        let max_age = match max_age.as_deref().map(parse_seconds) {
            None => None,
            Some(_) if !is_within(&name, SPACES) => {
                return Err("max_age is for the key-value cache: kv, or kv/SPACE".into());
            }
            Some(Ok(seconds @ 1..)) => Some(Duration::from_secs(seconds.into())),
            Some(Err(error)) => return Err(format!("max_age = {error}")),
            Some(_) => return Err("max_age: expected a time such as 12h or 30d".into()),
        };
        Ok(Instance {
            name,
            cas,
            namespace,
            function: digest_function,
            share,
            max_age,
            fallback,
        })
    }
}

/// Returns the key-value space of an instance. Only an instance at the top has one.
pub(super) fn space_of(instance: &str) -> Option<String> {
    let has_space = !instance.contains('/') && !["", SPACES].contains(&instance);
    has_space.then(|| format!("{SPACES}/{instance}"))
}

/// Returns the instance whose key-value space this is.
pub(super) fn owner_of_space(instance: &str) -> Option<&str> {
    instance.strip_prefix(SPACES)?.strip_prefix('/')
}

/// Returns the namespace number of an isolated instance. The number is a hash of the name, so it is
/// the same on all nodes and does not change when the rules are rewritten.
fn namespace(name: &str) -> u32 {
    let hash = Sha256::new_with_prefix(b"weir namespace\0").chain_update(name);
    let [a, b, c, d, ..] = <[u8; 32]>::from(hash.finalize());
    // Namespace 0 is reserved for shared blobs.
    u32::from_be_bytes([a, b, c, d]).max(1)
}

impl Access {
    /// Returns the namespaces of all instances, including the shared namespace.
    pub fn namespaces(&self) -> BTreeSet<u32> {
        let isolated = self.instances.iter().map(|instance| instance.namespace);
        isolated.chain([0]).collect()
    }

    /// Returns `true` if an upstream for `prefix` may learn the names that are missing in
    /// `instance`. An isolated instance uses only the upstreams that are added for it.
    pub fn shares_upstreams(&self, instance: &str, prefix: &str) -> bool {
        self.keyspace(instance).namespace == self.keyspace(prefix).namespace
    }

    /// Returns the isolated instances below `prefix` that do not use an upstream for it.
    pub fn excluded_from_upstream<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a str> {
        let names = self
            .instances
            .iter()
            .filter(|instance| instance.fallback.is_none());
        let names = names.map(|instance| &*instance.name);
        // The key-value cache does not use upstreams.
        names.filter(move |name| {
            is_within(name, prefix)
                && !is_within(name, SPACES)
                && !self.shares_upstreams(name, prefix)
        })
    }

    /// Returns the value of `cas` that applies to an instance: that of the nearest entry which has
    /// the key. A key-value space also inherits from the instance of its name.
    pub(super) fn inherited_cas(&self, instance: &str) -> Option<Cas> {
        let nearest = |name: &str, outermost: &str| {
            let entries = self
                .enclosing(name)
                .filter(|instance| instance.cas.is_some());
            let entries = entries.filter(|instance| instance.name.len() > outermost.len());
            entries.max_by_key(|instance| instance.name.len())?.cas
        };
        let of_space = owner_of_space(instance)
            .and_then(|owner| nearest(instance, SPACES).or_else(|| nearest(owner, "")));
        of_space.or_else(|| nearest(instance, ""))
    }

    /// Returns the percentage of each node's store that isolated instances may use, keyed by
    /// namespace.
    pub fn shares(&self) -> HashMap<u32, u8> {
        let instances = self.instances.iter();
        instances
            .filter_map(|instance| Some((instance.namespace, instance.share?)))
            .collect()
    }

    /// Returns `true` if both documents have the same `[[instance]]` entries.
    pub fn has_instances_of(&self, other: &Self) -> bool {
        self.instances == other.instances
    }

    /// Returns the keyspace of an instance's blobs, using the instance's default digest function.
    pub fn keyspace(&self, instance: &str) -> Keyspace {
        self.nearest(instance).map_or(Keyspace::SHARED, |known| {
            Keyspace::of_namespace(known.namespace).hashed_by(known.function)
        })
    }

    /// Returns the age at which the entries of a key-value space become cache misses.
    pub fn max_age(&self, instance: &str) -> Option<Duration> {
        self.nearest(instance)?.max_age
    }

    /// Returns the instance in which a miss in `instance` is looked up again. The key-value space
    /// of an instance's name falls back in the same way.
    pub fn fallback(&self, instance: &str) -> Option<String> {
        let nearest = |name| {
            self.enclosing(name)
                .max_by_key(|instance| instance.name.len())?
                .fallback
                .as_ref()
        };
        nearest(instance).cloned().or_else(|| {
            let space = owner_of_space(instance)?;
            Some(format!(
                "{SPACES}/{}",
                nearest(space).filter(|nearest| !nearest.is_empty())?
            ))
        })
    }

    /// Returns the instance that a client's name stands for, which differs only for nested spaces.
    #[must_use]
    pub fn canonical_instance(&self, name: String) -> String {
        let nested = (is_within(&name, SPACES) && name.contains(SPACE_SEPARATOR))
            .then(|| name.replace(SPACE_SEPARATOR, "/"));
        nested
            .filter(|nested| self.fallback(nested).is_some())
            .unwrap_or(name)
    }

    pub(super) fn check_fallbacks(&self) -> Result<(), DocumentError> {
        for Instance { name, fallback, .. } in &self.instances {
            let Some(fallback) = fallback else { continue };
            let fault = if [name, fallback]
                .iter()
                .any(|text| text.contains(['*', '{']) || text.ends_with('/'))
            {
                "expected plain instance names; the entry also applies to the instances below its name".into()
            } else if self.fallback(fallback).is_some() {
                format!("{fallback:?} has a fallback itself, and fallbacks cannot be chained")
            } else if self.keyspace(name) != self.keyspace(fallback) {
                format!(
                    "it could not read the blobs of {fallback:?}, whose cas or digest_function differs; choose a name below that instance"
                )
            } else {
                continue;
            };
            return Err(DocumentError::Instance {
                name: name.clone(),
                fault,
            });
        }
        Ok(())
    }

    fn nearest<'a>(&'a self, instance: &'a str) -> Option<&'a Instance> {
        self.enclosing(instance)
            .filter(|instance| instance.fallback.is_none())
            .max_by_key(|instance| instance.name.len())
    }

    fn enclosing<'a>(&'a self, instance: &'a str) -> impl Iterator<Item = &'a Instance> {
        self.instances
            .iter()
            .filter(move |configured| is_within(instance, &configured.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_instance_decides() {
        let entry = |name, cas| format!("[[instance]]\nname = '{name}'\ncas = '{cas}'\n");
        let [team, open, other] = [
            entry("team", "isolated"),
            entry("team/open", "shared"),
            entry("other", "isolated"),
        ];
        let access = Access::parse(&[&*team, &open, &other].concat()).unwrap();
        let namespace = |instance| access.keyspace(instance).namespace;
        // This number is stored on disk with each blob, so it must not change.
        assert_eq!(namespace("team"), 3_008_636_145);
        assert_eq!(namespace("team/a/b"), namespace("team"));
        assert_ne!(namespace("other"), namespace("team"));
        for shared in ["", "teams", "team/open", "team/open/a"] {
            assert_eq!(access.keyspace(shared), Keyspace::SHARED, "{shared}");
        }
        let gradle = format!("{}max_age = '30d'\n", entry("kv/gradle", "shared"));
        let access = Access::parse(&gradle).unwrap();
        assert_eq!(
            access.max_age("kv/gradle"),
            Some(Duration::from_secs(30 * 86_400))
        );
        assert_eq!(access.max_age("kv/ccache"), None);
        let shared = |share| format!("{team}share = '{share}'\n");
        let access = Access::parse(&shared("30%")).unwrap();
        assert_eq!(access.shares(), HashMap::from([(3_008_636_145, 30)]));
        for wrong in [
            shared("0%"),
            shared("30"),
            format!("{open}share = '30%'\n"),
            entry("", "isolated"),
            entry("a/", "isolated"),
            team.repeat(2),
            gradle.replace("30d", "0d"),
            gradle.replace("30d", "30"),
            gradle.replace("kv/", "kva/"),
        ] {
            assert!(Access::parse(&wrong).is_err(), "{wrong}");
        }
    }
}
