//! Filters that select the refs of a request.

use tonic::Status;
use weir_auth::access::Access;
use weir_core::types::glob::Glob;
use weir_listener::listen::caller::Connection;
use weir_metadata::{
    Ref, RefKey,
    identity::IdentityPattern,
    refs::{
        artifact_name::{ArtifactName, SHORT_KEY_DIGITS, any_uri, normal_element},
        is_within,
    },
};
use weir_proto::cluster::RefFilter;

use super::keys::{ArtifactKeys, MAX_KEYS};

/// The parsed conditions of a [`RefFilter`]. An omitted condition matches all refs.
pub(crate) struct Filter {
    uri: Option<Glob>,
    pushed_by: Option<IdentityPattern>,
    pushed_since: u64,
    /// Instance to match, including the instances below it.
    instance: Option<String>,
    /// One more instance to match, without those below it.
    fallback: Option<String>,
    /// The rules by which instances with a fallback are left out, if they are.
    excluding_rules: Option<Access>,
    project: Option<Glob>,
    element: Option<Glob>,
    pub(super) keys: ArtifactKeys,
    pub(super) pinned: Option<bool>,
    pin: Option<Glob>,
    pub(super) only_failures: bool,
    pub(super) with_sources: bool,
    /// `true` if rows may leave out pins that the filter does not name.
    pub(super) is_brief: bool,
    /// The text of the pattern in [`Self::uri`].
    uri_text: String,
    /// Unix time of the request in seconds. Pins that have expired by then are ignored.
    pub(crate) now: u64,
}

impl Filter {
    pub(super) fn new(filter: RefFilter, now: u64) -> Result<Self, Status> {
        if filter.keys.len() > MAX_KEYS {
            return Err(Status::invalid_argument(format!(
                "there are {} keys, and one command takes at most {MAX_KEYS}",
                filter.keys.len()
            )));
        }
        let glob = |text: String| (!text.is_empty()).then(|| Glob::new(text));
        Ok(Self {
            uri_text: filter.uri.clone(),
            only_failures: filter.failed,
            with_sources: filter.with_sources,
            is_brief: filter.brief,
            uri: glob(filter.uri),
            pushed_by: (!filter.pushed_by.is_empty())
                .then(|| IdentityPattern::new(&filter.pushed_by)),
            pushed_since: filter.pushed_since,
            instance: filter.instance,
            fallback: None,
            excluding_rules: None,
            project: glob(filter.project),
            element: glob(normal_element(&filter.element)),
            keys: ArtifactKeys::new(filter.keys),
            pinned: filter.pinned,
            pin: glob(filter.pin),
            now,
        })
    }

    /// Like [`Self::new`], and adds the instance's fallback if the viewer asks for that and may see
    /// it.
    pub(super) fn for_viewer(
        filter: RefFilter,
        now: u64,
        viewer: &Connection,
    ) -> Result<Self, Status> {
        let instance = filter.instance.as_deref().filter(|_| filter.with_fallback);
        Ok(Self {
            fallback: instance.and_then(|instance| viewer.visible_fallback(instance)),
            ..Self::new(filter, now)?
        })
    }

    /// Leaves out the instances that have a fallback, unless the filter names one. What merge
    /// requests have pushed there is no part of a release.
    pub(super) fn for_releases(mut self, access: Access) -> Self {
        let named = self
            .instance
            .as_deref()
            .and_then(|instance| access.fallback(instance));
        self.excluding_rules = named.is_none().then_some(access);
        self
    }

    /// Returns `true` if a ref meets the conditions on its name and on its push.
    pub(super) fn matches(&self, key: &RefKey, found: &Ref) -> bool {
        let value = &found.value;
        let pushed_by = self.pushed_by.as_ref();
        value.pushed_at >= self.pushed_since
            && pushed_by.is_none_or(|pattern| pattern.matches(&value.pushed_by))
            && self.matches_key(key)
    }

    pub(super) fn names_pin(&self) -> bool {
        self.pin.is_some()
    }

    /// Returns `true` if the filter names a selected artifact explicitly by its cache key, or by a
    /// part of that key.
    pub(super) fn names_key_of(&self, key: &RefKey) -> bool {
        let cache_key = ArtifactName::of(key).map_or("", |name| name.key);
        let is_in_key = |part: &str| part.len() >= SHORT_KEY_DIGITS && cache_key.contains(part);
        !self.keys.is_empty()
            || any_uri(key, |uri| self.uri_text == uri)
            || self.uri_text.split(['*', '/']).any(is_in_key)
    }

    pub(crate) fn matches_pin(&self, name: &str, note: &str) -> bool {
        let glob = self.pin.as_ref();
        glob.is_none_or(|glob| glob.fits(pin_label(name, note)))
    }

    /// Returns `true` if a ref's key meets the conditions on names.
    pub(super) fn matches_key(&self, key: &RefKey) -> bool {
        self.uri
            .as_ref()
            .is_none_or(|glob| any_uri(key, |uri| glob.fits(uri)))
            && self.matches_artifact(ArtifactName::of(key))
            && self.matches_instance(&key.instance)
    }

    fn matches_instance(&self, name: &str) -> bool {
        let instance = self.instance.as_deref();
        let rules = self.excluding_rules.as_ref();
        instance.is_none_or(|prefix| is_within(name, prefix))
            && rules.is_none_or(|rules| rules.fallback(name).is_none())
            || self.fallback.as_deref() == Some(name)
    }

    fn matches_artifact(&self, name: Option<ArtifactName<'_>>) -> bool {
        let Some(name) = name else {
            return self.project.is_none() && self.element.is_none() && self.keys.is_empty();
        };
        let fits = |glob: &Option<Glob>, text: &str| {
            glob.as_ref().is_none_or(|pattern| pattern.fits(text))
        };
        fits(&self.project, name.project)
            && fits(&self.element, name.element)
            && (self.keys.is_empty() || !self.keys.matching(name).is_empty())
    }
}

/// Returns the label by which a pin is listed and filtered: its name, or its note if it has no
/// name.
pub fn pin_label<'a>(name: &'a str, note: &'a str) -> &'a str {
    if name.is_empty() { note } else { name }
}
