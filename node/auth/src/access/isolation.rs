//! Isolated instances, in whose blobs no other instance has a part, and limits of instances.
//!
//! Their blobs are in a namespace of their own. So the same bytes are two blobs, and nobody
//! learns from an answer, or from how long it takes, what an isolated instance has.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use serde::Deserialize;
use sha2::{Digest, Sha256};
use weir_core::{
    DigestFunction, Keyspace,
    types::units::{is_basic_duration, parse_seconds},
};
use weir_state::refs::is_within;

use super::Access;

/// The instance that all spaces of the key-value cache are in: `kv/SPACE`.
pub const SPACES: &str = "kv";

/// An instance, with those below it, and the namespace of its blobs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Instance {
    pub(super) name: String,
    namespace: u32,
    /// That of requests which name none.
    function: DigestFunction,
    /// Percent of each node's store; none for no limit.
    share: Option<u8>,
    /// Age from which on its values are misses; none for no limit.
    max_age: Option<Duration>,
}

/// `[[instance]]` of the access rules.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InstanceEntry {
    pub(super) name: String,
    #[serde(default)]
    cas: Cas,
    #[serde(default)]
    digest_function: DigestFunction,
    share: Option<String>,
    max_age: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Cas {
    #[default]
    Shared,
    Isolated,
}

impl InstanceEntry {
    /// What nodes before cluster version 6 would reject in this entry.
    pub(super) fn newer_syntax(&self) -> Option<String> {
        let age = self
            .max_age
            .as_ref()
            .filter(|age| !is_basic_duration(age))?;
        Some(format!(
            "max_age = {age:?} (write one number and unit, as in \"30d\")"
        ))
    }

    /// Reads an entry beside those before it; an error says what is expected.
    pub(super) fn read(self, others: &[Instance]) -> Result<Instance, String> {
        let Self {
            name,
            cas,
            digest_function,
            share,
            max_age,
        } = self;
        if name.is_empty() || name.split('/').any(str::is_empty) {
            return Err("expected an instance name, as clients send it".into());
        }
        if others.iter().any(|known| known.name == name) {
            return Err("there are two of this name".into());
        }
        let namespace = match cas {
            Cas::Shared => 0,
            Cas::Isolated => namespace(&name),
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
            namespace,
            function: digest_function,
            share,
            max_age,
        })
    }
}

/// Number of an isolated instance. Made from its name, it is the same on all nodes, and when
/// the rules are written again.
fn namespace(name: &str) -> u32 {
    let hash = Sha256::new_with_prefix(b"weir namespace\0").chain_update(name);
    let [a, b, c, d, ..] = <[u8; 32]>::from(hash.finalize());
    // 0 is for what is shared.
    u32::from_be_bytes([a, b, c, d]).max(1)
}

impl Access {
    /// The namespaces that instances use, the shared one included.
    #[doc(hidden)]
    pub fn namespaces(&self) -> BTreeSet<u32> {
        let isolated = self.instances.iter().map(|instance| instance.namespace);
        isolated.chain([0]).collect()
    }

    /// The shares of isolated instances: percent of each node's store, by namespace.
    #[doc(hidden)]
    pub fn shares(&self) -> HashMap<u32, u8> {
        let instances = self.instances.iter();
        instances
            .filter_map(|instance| Some((instance.namespace, instance.share?)))
            .collect()
    }

    /// `true` if an instance has a share or another limit.
    #[doc(hidden)]
    pub fn has_limits(&self) -> bool {
        let mut instances = self.instances.iter();
        instances.any(|instance| instance.share.is_some() || instance.max_age.is_some())
    }

    /// The keyspace of the blobs of an instance, with the digest function of requests that name
    /// none.
    #[doc(hidden)]
    pub fn keyspace(&self, instance: &str) -> Keyspace {
        self.nearest(instance).map_or(Keyspace::SHARED, |known| {
            Keyspace::of_namespace(known.namespace).hashed_by(known.function)
        })
    }

    /// The age from which on the values of a space are misses.
    #[doc(hidden)]
    pub fn max_age(&self, instance: &str) -> Option<Duration> {
        self.nearest(instance)?.max_age
    }

    fn nearest(&self, instance: &str) -> Option<&Instance> {
        let fits = self.instances.iter();
        let fits = fits.filter(|known| is_within(instance, &known.name));
        fits.max_by_key(|known| known.name.len())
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
        // Blobs on disk have this number.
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
