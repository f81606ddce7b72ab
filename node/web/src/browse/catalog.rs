//! Lists the projects, elements and artifacts of an instance, derived from the names of its refs.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    future::ready,
    time::{Duration, Instant},
};

use weir_core::{Digest, Error};
use weir_metadata::{
    Ref, RefKey, RefKind,
    refs::artifact_name::{ArtifactName, FORMATS, SHORT_KEY_DIGITS, normal_element},
    releases::ReleaseReader,
};
use weir_reapi::inspect::{Target, closest::MAX_CANDIDATES};
use weir_replication::retention::RulesSource;

use super::{Instance, names::Names};

/// Maximum number of refs of one element that are read and sorted by date.
pub(crate) const MAX_ELEMENT_REFS: usize = 50_000;

/// Number of refs in the first read. Reads start small and then grow, since most elements have few
/// refs.
const FIRST_READ_REFS: usize = 8;
const MAX_READ_REFS: usize = 2_048;

/// Time after which a search returns the matches found so far and the position at which to
/// continue.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(120);

/// The ref of an artifact.
#[derive(Clone)]
pub(crate) struct ArtifactRef {
    pub(crate) key: RefKey,
    pub(crate) found: Ref,
}

/// An artifact with all its names. BuildStream pushes each artifact under a strong and a weak key.
pub struct ListedArtifact {
    /// Names of the artifact, each in the form `PROJECT/ELEMENT/KEY`.
    pub names: Vec<String>,
    pub target: Target,
    pub(crate) pushed_at: u64,
    pub(crate) pushed_by: String,
    pub(crate) is_pinned: bool,
    revision: u64,
}

/// Artifacts, newest first.
#[derive(Default)]
pub struct Artifacts {
    pub listed: Vec<ListedArtifact>,
    /// `true` if the list is incomplete, because more refs exist than were read.
    pub is_partial: bool,
}

/// One page of names, and the name after which the next page starts.
#[derive(Default)]
pub(crate) struct NamePage {
    pub(crate) names: Vec<String>,
    pub(crate) next: Option<String>,
}

/// Search criteria for artifacts, given by a user or a command. Empty fields match everything.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Selector {
    pub project: String,
    pub element: String,
    /// A cache key or a prefix of one.
    pub key: String,
}

impl Selector {
    /// Parses the name or URI of an artifact, a cache key, or the name of an element.
    pub fn parse(text: &str) -> Self {
        let text = text.trim();
        let is_key = |text: &str| {
            text.len() >= SHORT_KEY_DIGITS && text.bytes().all(|digit| digit.is_ascii_hexdigit())
        };
        match ArtifactName::parse(text).filter(|_| !text.ends_with(".bst")) {
            Some(name) => Self {
                project: name.project.into(),
                element: name.element.into(),
                key: name.key.into(),
            },
            None if is_key(text) => Self {
                key: text.to_ascii_lowercase(),
                ..Self::default()
            },
            None => Self {
                element: normal_element(text),
                ..Self::default()
            },
        }
    }
}

impl ArtifactRef {
    pub(crate) fn target(&self) -> Target {
        target(self.key.kind, self.found.value.digest)
    }
}

fn target(kind: RefKind, digest: Digest) -> Target {
    match kind {
        RefKind::Blob => Target::Message(digest),
        RefKind::Directory | RefKind::BuildStream1 => Target::Directory(digest),
    }
}

impl Instance {
    pub(crate) async fn projects(&self, after: &str, limit: usize) -> Result<NamePage, Error> {
        page(Names::new(self, String::new(), 1, after), limit, |_| {
            ready(Ok(true))
        })
        .await
    }

    /// Returns a page of elements, as `PROJECT/ELEMENT`, whose name contains the selector's
    /// `element` and that have an artifact with the selector's key.
    pub(crate) async fn elements(
        &self,
        selector: &Selector,
        after: &str,
        limit: usize,
    ) -> Result<NamePage, Error> {
        let wanted = &selector.element.to_lowercase();
        let matches = |name: String| async move {
            let element = name.split_once('/').map_or("", |(_, element)| element);
            Ok(element.to_lowercase().contains(wanted)
                && (selector.key.is_empty() || self.has_key(&name, &selector.key).await?))
        };
        page(self.elements_of(&selector.project, after), limit, matches).await
    }

    /// Returns the artifacts of the instance and its fallback that match a selector exactly. Only
    /// the key may be abbreviated.
    pub async fn select(&self, selector: &Selector) -> Result<Artifacts, Error> {
        let own = self.select_own(selector).await?;
        Ok(match self.fallback() {
            Some(fallback) => own.with_fallback(fallback.select_own(selector).await?),
            None => own,
        })
    }

    async fn select_own(&self, selector: &Selector) -> Result<Artifacts, Error> {
        let Selector {
            project,
            element,
            key,
        } = selector;
        let mut all = Artifacts::default();
        let mut names = match &**element {
            "" => self.elements_of(project, ""),
            _ => Names::new(self, prefix_of(project), 1, ""),
        };
        while !all.is_partial
            && let Some(name) = names.next().await?
        {
            let start = match &**element {
                "" => format!("{name}/{key}"),
                _ => format!("{name}/{element}/{key}"),
            };
            let found = self.artifacts(&start, MAX_ELEMENT_REFS).await?;
            all.listed.extend(found.listed);
            all.is_partial = found.is_partial || all.listed.len() > MAX_ELEMENT_REFS;
        }
        Ok(all.sorted())
    }

    /// Returns the artifacts of the same element that were pushed before the artifact `name`,
    /// newest first.
    pub(crate) async fn earlier_artifacts(
        &self,
        name: &str,
    ) -> Result<Vec<(String, Target)>, Error> {
        let start = &name[..name.rfind('/').map_or(name.len(), |at| at + 1)];
        let mut all = self.artifacts(start, MAX_ELEMENT_REFS).await?;
        if let Some(fallback) = self.fallback() {
            all = all.with_fallback(fallback.artifacts(start, MAX_ELEMENT_REFS).await?);
        }
        let from_it = all
            .listed
            .into_iter()
            .skip_while(|artifact| !artifact.names.iter().any(|text| text == name));
        let earlier = from_it.skip(1).take(MAX_CANDIDATES);
        Ok(Vec::from_iter(earlier.filter_map(|mut artifact| {
            Some((artifact.names.pop()?, artifact.target))
        })))
    }

    /// Returns the artifacts whose names start with `start`. Reads at most `limit` refs.
    pub(crate) async fn artifacts(&self, start: &str, limit: usize) -> Result<Artifacts, Error> {
        let mut artifacts = Artifacts::default();
        let mut places = HashMap::new();
        let now = self.browser.now();
        let mut count = 0;
        for format in FORMATS {
            let first = self.key(format, start);
            let exact = self.parts().consensus.applied_ref(&first)?;
            let mut refs = Vec::from_iter(exact.map(|found| (first.clone(), found)));
            let mut after = Some(first.clone());
            let mut size = FIRST_READ_REFS;
            while let Some(key) = after.take() {
                let mut page = self
                    .parts()
                    .consensus
                    .applied_refs(Some(&key), size)
                    .await?;
                page.retain(|(key, _)| {
                    (key.kind, &key.instance) == (first.kind, &first.instance)
                        && key.uri.starts_with(&first.uri)
                });
                after = page.get(size - 1).map(|(key, _)| key.clone());
                refs.append(&mut page);
                for (key, found) in refs.drain(..) {
                    if count == limit {
                        artifacts.is_partial = true;
                        return Ok(artifacts.sorted());
                    }
                    count += 1;
                    artifacts.add(&mut places, &key, found, now);
                }
                size = (size * 4).min(MAX_READ_REFS).min(limit - count + 1);
            }
        }
        Ok(artifacts.sorted())
    }

    /// Returns the ref of the artifact with this name, which has the form `PROJECT/ELEMENT/KEY`.
    /// If the instance has none, returns that of its fallback.
    pub(crate) fn artifact_ref(&self, name: &str) -> Result<Option<ArtifactRef>, Error> {
        for key in FORMATS.map(|format| self.key(format, name)) {
            let found = self.parts().consensus.applied_ref(&key)?;
            if let Some(found) = found.filter(|_| ArtifactName::of(&key).is_some()) {
                return Ok(Some(ArtifactRef { key, found }));
            }
        }
        self.fallback()
            .map_or(Ok(None), |instance| instance.artifact_ref(name))
    }

    /// Returns the name and expiry time of each unexpired pin of a ref.
    pub(crate) fn active_pins(
        &self,
        it: &ArtifactRef,
    ) -> Result<Vec<(String, u64)>, weir_core::Error> {
        let now = self.browser.now();
        let mut found = it.found.clone();
        let pins =
            ReleaseReader::matching(&*self.parts().consensus, move |_, pin| pin.holds_at(now));
        pins.expand(&it.key, &mut found)?;
        Ok(found
            .pins()
            .map(|(id, pin)| (id.name.clone(), pin.end()))
            .collect())
    }

    /// Returns the names of the retention rules that retain a ref.
    pub(crate) async fn retaining_rules(&self, it: &ArtifactRef) -> Result<Vec<String>, Error> {
        let parts = self.parts();
        let rules = RulesSource::new(parts.consensus.state()).rules();
        // Evaluate the ref without its pins, which would otherwise count as a rule.
        let page = [(it.key.clone(), it.found.without_pins())];
        let verdict =
            (parts.retention).evaluate(&*parts.consensus, &rules, &page, self.browser.now());
        let by = verdict
            .await?
            .into_iter()
            .flat_map(|verdict| verdict.by.iter());
        Ok(by.map(|index| rules.name(index).to_owned()).collect())
    }

    fn elements_of(&self, project: &str, after: &str) -> Names<'_> {
        Names::new(self, prefix_of(project), 2, after)
    }

    async fn has_key(&self, element: &str, key: &str) -> Result<bool, Error> {
        let found = self.artifacts(&format!("{element}/{key}"), 1).await?;
        Ok(!found.listed.is_empty())
    }
}

fn prefix_of(project: &str) -> String {
    match project {
        "" => String::new(),
        _ => format!("{project}/"),
    }
}

async fn page<F: Future<Output = Result<bool, Error>>>(
    mut names: Names<'_>,
    limit: usize,
    matches: impl Fn(String) -> F,
) -> Result<NamePage, Error> {
    let mut page = NamePage::default();
    let begun = Instant::now();
    let mut last = None;
    while let Some(name) = names.next().await? {
        if last.is_some() && (page.names.len() == limit || begun.elapsed() > SEARCH_TIMEOUT) {
            page.next = last;
            break;
        }
        if matches(name.clone()).await? {
            page.names.push(name.clone());
        }
        last = Some(name);
    }
    Ok(page)
}

impl Artifacts {
    fn add(&mut self, places: &mut HashMap<Digest, usize>, key: &RefKey, found: Ref, now: u64) {
        let Some(name) = ArtifactName::of(key).filter(|_| key.qualifiers.is_empty()) else {
            return;
        };
        let is_pinned = found.is_pinned_at(now);
        let value = found.value;
        let place = *places.entry(value.digest).or_insert(self.listed.len());
        if place == self.listed.len() {
            self.listed.push(ListedArtifact {
                names: Vec::new(),
                target: target(key.kind, value.digest),
                pushed_at: value.pushed_at,
                pushed_by: value.pusher().into(),
                is_pinned: false,
                revision: found.revision,
            });
        }
        self.listed[place].names.push(name.to_string());
        self.listed[place].is_pinned |= is_pinned;
    }

    /// Adds the artifacts of a fallback under the names that these do not have. The instance's own
    /// newest artifact stays first, because that is the one that an element's name stands for.
    fn with_fallback(mut self, mut fallback: Self) -> Self {
        let own: HashSet<_> = self
            .listed
            .iter()
            .flat_map(|artifact| &artifact.names)
            .collect();
        fallback.listed.retain_mut(|artifact| {
            artifact.names.retain(|name| !own.contains(name));
            !artifact.names.is_empty()
        });
        fallback
            .listed
            .extend(self.listed.drain(self.listed.len().min(1)..));
        self.is_partial |= fallback.is_partial;
        self.listed.extend(fallback.sorted().listed);
        self
    }

    fn sorted(mut self) -> Self {
        (self.listed).sort_by_key(|artifact| Reverse((artifact.pushed_at, artifact.revision)));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_is_a_name_a_key_or_an_element() {
        let uri = "urn:fdc:buildstream.build:2020:artifact:os/app/0f";
        for (text, [project, element, key]) in [
            (" os/app/0f ", ["os", "app", "0f"]),
            (uri, ["os", "app", "0f"]),
            ("0123ABCD", ["", "", "0123abcd"]),
            ("sdk.bst:core/base/gcc.bst", ["", "core-base-gcc", ""]),
            ("cafe", ["", "cafe", ""]),
        ] {
            let parsed = Selector::parse(text);
            assert_eq!(
                [parsed.project, parsed.element, parsed.key],
                [project, element, key]
            );
        }
    }
}
