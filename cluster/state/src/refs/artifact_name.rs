//! Names of BuildStream artifacts in refs, and the names of their elements as `bst` prints
//! them.
//!
//! A name is `PROJECT/ELEMENT/KEY`, and a ref has it in one of the [`FORMATS`]. In it an element
//! has another form than in a project: see [`normal_element`].

use super::{RefKey, RefKind};

/// Hex digits of a full key, and of the shortest abbreviation: that of `bst show`.
#[doc(hidden)]
pub const KEY_DIGITS: usize = 64;
#[doc(hidden)]
pub const SHORT_KEY_DIGITS: usize = 8;

/// What precedes the name in the URI of a BuildStream 2 artifact.
pub const PREFIX: &str = "urn:fdc:buildstream.build:2020:artifact:";

/// The kinds of refs that name artifacts, and what precedes the name in their URIs: those of
/// BuildStream 2, of 1.6, and of older versions, which use ReferenceStorage.
pub const FORMATS: [(RefKind, &str); 3] = [
    (RefKind::Blob, PREFIX),
    (RefKind::Directory, "urn:fdc:buildstream.build:2020:v1:"),
    (RefKind::BuildStream1, ""),
];

/// The parts of an artifact's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArtifactName<'a> {
    pub project: &'a str,
    pub element: &'a str,
    /// The cache key.
    pub key: &'a str,
}

impl<'a> ArtifactName<'a> {
    /// The name in the key of a ref; none if that is no artifact.
    #[must_use]
    pub fn of(key: &'a RefKey) -> Option<Self> {
        Self::split(match key.kind {
            RefKind::BuildStream1 => &key.uri,
            RefKind::Blob | RefKind::Directory => strip_urn(&key.uri)?,
        })
    }

    /// Reads a name as `bst` prints it, or the URI of an artifact.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        Self::split(strip_urn(text).unwrap_or(text))
    }

    /// The name in the URI of a ref whose kind is not known. ReferenceStorage uses no scheme.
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

/// The name behind the URN of either major version.
fn strip_urn(uri: &str) -> Option<&str> {
    let mut urns = FORMATS.iter().filter(|(_, prefix)| !prefix.is_empty());
    urns.find_map(|(_, prefix)| uri.strip_prefix(prefix))
}

/// The form that an element's name has in refs: `components/my app.bst`, or a pattern such as
/// `components/*`, becomes `components-my_app`. What is before the last colon names a junction,
/// whose project the artifact belongs to.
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
