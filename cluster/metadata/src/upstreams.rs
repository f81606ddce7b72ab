//! Upstreams: other caches that the cluster queries on a miss.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{RefValue, refs::is_within};

/// Maximum number of upstreams. A miss queries all upstreams that cover its instance.
pub const MAX_UPSTREAMS: usize = 16;

/// Maximum length of an upstream's name, in bytes.
pub const MAX_NAME_BYTES: usize = 32;

/// Maximum total size of the strings in the configuration of one upstream or bucket. Nearly all of
/// it is for CA certificates.
pub(crate) const MAX_CONFIG_BYTES: usize = 32 << 10;

/// Prefix of the identity under which mirrored refs and results are stored. No client identity has
/// this prefix.
const IDENTITY_PREFIX: &str = "upstream:";

/// The upstreams by name. If several have a ref, the one whose name sorts first wins.
pub type Upstreams = BTreeMap<String, Upstream>;

/// The configuration of an upstream. It contains no secrets, which each node reads from files
/// instead.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Upstream {
    /// URL of the server for refs and action results, and for blobs unless `storage_url` is set.
    pub url: String,
    pub storage_url: Option<String>,
    /// The upstream is queried for this instance and the instances below it. Empty matches all
    /// instances.
    pub instance: String,
    /// The name that replaces the `instance` prefix in requests to the upstream.
    pub upstream_instance: Option<String>,
    /// CA certificates in PEM, trusted instead of the system's.
    pub ca: Option<String>,
    pub token_file: Option<String>,
    pub cert_file: Option<String>,
    pub key_file: Option<String>,
    /// `true` if build trees, build roots and sources of artifacts are copied too.
    pub build_trees: bool,
    /// Age at which a mirrored ref or result is compared with the upstream's again.
    pub refresh_seconds: u32,
    /// Time after which an upstream lookup counts as a miss.
    pub timeout_ms: u32,
    /// Maximum rate at which each node reads from the upstream, in bytes per second, or 0 for no
    /// limit.
    pub bytes_per_second: u64,
    /// `true` if a refresh removes the local copy when the upstream confirms that it no longer has
    /// the entry.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drop_absent: bool,
}

impl Upstream {
    /// Creates the configuration of an upstream that covers all instances and has default options.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            storage_url: None,
            instance: String::new(),
            upstream_instance: None,
            ca: None,
            token_file: None,
            cert_file: None,
            key_file: None,
            build_trees: false,
            refresh_seconds: 600,
            timeout_ms: 3_000,
            bytes_per_second: 0,
            drop_absent: false,
        }
    }

    /// Returns `true` if this upstream is queried for misses in `instance`.
    #[must_use]
    pub fn covers(&self, instance: &str) -> bool {
        is_within(instance, &self.instance)
    }

    fn text_bytes(&self) -> usize {
        let optional = [
            &self.storage_url,
            &self.upstream_instance,
            &self.ca,
            &self.token_file,
            &self.cert_file,
            &self.key_file,
        ];
        let texts = optional.into_iter().flatten();
        let texts = texts.chain([&self.url, &self.instance]);
        texts.map(String::len).sum()
    }
}

/// Returns the identity under which copies from the named upstream are stored.
#[must_use]
pub fn identity(name: &str) -> String {
    format!("{IDENTITY_PREFIX}{name}")
}

/// Returns the name of the upstream that this identity denotes, or `None` for a client's identity.
#[must_use]
pub fn name_of(identity: &str) -> Option<&str> {
    identity.strip_prefix(IDENTITY_PREFIX)
}

impl RefValue {
    /// Returns the name of the upstream that the value was copied from, or `None` if a client
    /// pushed it.
    #[must_use]
    pub fn upstream(&self) -> Option<&str> {
        name_of(&self.pushed_by)
    }
}

/// Checks the name of an upstream.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && name.chars().all(is_allowed) {
        Ok(())
    } else {
        Err(format!(
            "expected a name of 1 to {MAX_NAME_BYTES} letters, digits, dots, hyphens or underscores"
        ))
    }
}

/// Adds, replaces or removes an upstream.
pub(super) fn set(
    upstreams: &mut Upstreams,
    name: String,
    upstream: Option<Box<Upstream>>,
) -> Result<(), String> {
    check_name(&name)?;
    let Some(upstream) = upstream else {
        let removed = upstreams.remove(&name).map(drop);
        return removed.ok_or_else(|| format!("there is no upstream named {name}"));
    };
    if upstream.text_bytes() > MAX_CONFIG_BYTES {
        return Err(format!(
            "the URLs, paths and CA certificates exceed {MAX_CONFIG_BYTES} bytes"
        ));
    }
    if upstreams.len() >= MAX_UPSTREAMS && !upstreams.contains_key(&name) {
        return Err(format!(
            "there are {MAX_UPSTREAMS} upstreams already, which is the limit"
        ));
    }
    upstreams.insert(name, *upstream);
    Ok(())
}
