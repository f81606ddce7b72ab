//! Names of BuildStream artifacts in refs, and their relation to the element names that `bst`
//! prints.
//!
//! An artifact name has the form `PROJECT/ELEMENT/KEY`, and appears in a ref in one of the
//! [`FORMATS`]. The element is spelled differently than in the project: see [`normal_element`].

use super::{RefKey, RefKind};

/// Number of hex digits in a full cache key, and in the shortest accepted abbreviation, which is
/// the one that `bst show` prints.
pub const KEY_DIGITS: usize = 64;
pub const SHORT_KEY_DIGITS: usize = 8;

/// The prefix of the artifact name in a BuildStream 2 URI.
pub const PREFIX: &str = "urn:fdc:buildstream.build:2020:artifact:";

/// The prefix of the artifact name in a BuildStream 1.6 URI.
const PREFIX_1_6: &str = "urn:fdc:buildstream.build:2020:v1:";

/// The ref kind and URI prefix of artifacts from BuildStream 2, from BuildStream 1.6, and from
/// older versions, which use ReferenceStorage.
pub const FORMATS: [(RefKind, &str); 3] = [
    (RefKind::Blob, PREFIX),
    (RefKind::Directory, PREFIX_1_6),
    (RefKind::BuildStream1, ""),
];

/// The parts of an artifact's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArtifactName<'a> {
    pub project: &'a str,
    pub element: &'a str,
    /// The artifact's BuildStream cache key.
    pub key: &'a str,
}

impl<'a> ArtifactName<'a> {
    /// Extracts the artifact name from a ref key. Returns `None` if the ref is not an artifact.
    #[must_use]
    pub fn of(key: &'a RefKey) -> Option<Self> {
        Self::split(match key.kind {
            RefKind::BuildStream1 => &key.uri,
            RefKind::Blob | RefKind::Directory => strip_urn(&key.uri)?,
        })
    }

    /// Parses an artifact name as `bst` prints it, or an artifact URI.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        Self::split(strip_urn(text).unwrap_or(text))
    }

    /// Extracts the artifact name from the URI of a ref of unknown kind. ReferenceStorage URIs have
    /// no scheme.
    #[must_use]
    pub fn of_uri(uri: &'a str) -> Option<Self> {
        Self::parse(uri).filter(|_| strip_urn(uri).is_some() || !uri.contains(':'))
    }

    fn split(name: &'a str) -> Option<Self> {
        let mut parts = name.split('/');
        let mut part = || parts.next().filter(|part| !part.is_empty());
        let name = Self {
            project: part()?,
            element: part()?,
            key: part()?,
        };
        parts.next().is_none().then_some(name)
    }
}

impl std::fmt::Display for ArtifactName<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.project, self.element, self.key)
    }
}

/// Returns the other key of a BuildStream 1 artifact, or `None` for any other ref.
///
/// BuildStream 1.6 names an artifact by a URN, and older versions by a ReferenceStorage key. Both
/// keys name one ref, which is stored under the key of its first push.
#[must_use]
pub fn alias(key: &RefKey) -> Option<RefKey> {
    let (kind, prefix, name) = match key.kind {
        RefKind::BuildStream1 => (RefKind::Directory, PREFIX_1_6, &*key.uri),
        RefKind::Directory => (RefKind::BuildStream1, "", key.uri.strip_prefix(PREFIX_1_6)?),
        RefKind::Blob => return None,
    };
    (key.qualifiers.is_empty() && ArtifactName::split(name).is_some())
        .then(|| RefKey::new(kind, &*key.instance, [prefix, name].concat(), Vec::new()))
}

/// Returns `true` if `fits` accepts the URI of a ref, or that of its [`alias`].
pub fn any_uri(key: &RefKey, fits: impl Fn(&str) -> bool) -> bool {
    fits(&key.uri) || alias(key).is_some_and(|alias| fits(&alias.uri))
}

/// Strips the URN prefix of either major BuildStream version from `uri`.
fn strip_urn(uri: &str) -> Option<&str> {
    let mut urns = FORMATS.iter().filter(|(_, prefix)| !prefix.is_empty());
    urns.find_map(|(_, prefix)| uri.strip_prefix(prefix))
}

/// Converts an element name or pattern to the form used in refs: `components/my app.bst` becomes
/// `components-my_app`. Anything before the last colon names a junction and is dropped, since the
/// artifact belongs to the junction's project.
#[must_use]
pub fn normal_element(name: &str) -> String {
    let name = name.rsplit_once(':').map_or(name, |(_, name)| name);
    let name = name.strip_suffix(".bst").unwrap_or(name);
    let normal = |letter: char| match letter {
        '/' => '-',
        '-' | '.' | '_' | '*' => letter,
        _ if letter.is_ascii_alphanumeric() => letter,
        _ => '_',
    };
    name.chars().map(normal).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_artifacts_of_buildstream_1_have_an_alias() {
        let key = |kind, uri: &str| RefKey::new(kind, "main", uri, vec![]);
        let old = key(RefKind::BuildStream1, "p/app/0f");
        let new = key(RefKind::Directory, &format!("{PREFIX_1_6}p/app/0f"));
        assert_eq!(alias(&old).as_ref(), Some(&new));
        assert_eq!(alias(&new).as_ref(), Some(&old));
        for other in [
            key(RefKind::Blob, &new.uri),
            key(RefKind::Directory, &old.uri),
            key(RefKind::Directory, &format!("{PREFIX}p/app/0f")),
            key(RefKind::BuildStream1, "p/app"),
            RefKey::new(new.kind, "", &*new.uri, vec![("a".into(), "b".into())]),
        ] {
            assert_eq!(alias(&other), None, "{other:?}");
        }
    }

    #[test]
    fn names_are_those_of_buildstream() {
        let name = |kind, uri: &str| {
            let key = RefKey::new(kind, "", uri, vec![]);
            let found = ArtifactName::of(&key);
            found.map(|name| [name.project, name.element, name.key].map(str::to_owned))
        };
        let expected = Some(["p", "base-app", "0f"].map(str::to_owned));
        let uri = format!("{PREFIX}p/base-app/0f");
        assert_eq!(name(RefKind::Blob, &uri), expected);
        assert_eq!(name(RefKind::BuildStream1, "p/base-app/0f"), expected);
        let uri = "urn:fdc:buildstream.build:2020:v1:p/base-app/0f";
        assert_eq!(name(RefKind::Directory, uri), expected);
        assert_eq!(ArtifactName::of_uri(uri).unwrap().project, "p");
        for other in ["p/base-app/0f", "https://x/y/z", &format!("{PREFIX}p/a")] {
            assert_eq!(name(RefKind::Blob, other), None, "{other}");
        }
        for (printed, normal) in [
            ("app.bst", "app"),
            ("base/my app.bst", "base-my_app"),
            ("sdk.bst:components/gcc-12.2.bst", "components-gcc-12.2"),
            ("components/*", "components-*"),
        ] {
            assert_eq!(normal_element(printed), normal);
        }
    }
}
