//! The releases that histories push, their builds and their files.
//!
//! Releases share small files, chunks of large files, and a run of zeros. Files contain markers:
//! random strings that let `grep` find them in a data directory or a pack. The bytes around a
//! marker are incompressible, so compression leaves the marker unchanged.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::LazyLock,
};

use bytes::Bytes;

use crate::{
    harness::random,
    workloads::{
        load::content::Digest,
        synthetic_artifact::{ARTIFACT_PREFIX, Element, SyntheticArtifact},
    },
};

const SMALL_BYTES: usize = 3_000;

/// The length of the prefix that the large files share.
const BASE_BYTES: usize = 1_200_000;

/// The maximum chunk size. A run of twice as many zeros always contains one chunk of this size.
const CHUNK_BYTES: usize = 1 << 20;

/// The distance between markers, which is the minimum chunk size.
const MARKER_INTERVAL_BYTES: usize = 64 << 10;
const MARKER_BYTES: usize = 20;

/// The files of each release. The last one is in no other release.
const RELEASES: [(char, &[File]); 8] = [
    ('a', &[File("libc"), File("a.txt")]),
    ('b', &[File("libc"), File("b.txt")]),
    ('c', &[File("libc"), File("key"), File("c.txt")]),
    ('d', &[File("zeros"), File("d.txt")]),
    ('e', &[File("e.img"), File("e.txt")]),
    ('f', &[File("f.img"), File("f.txt")]),
    ('g', &[File("disk"), File("g.txt")]),
    ('h', &[File("h.img")]),
];

/// The releases that are pushed as BuildStream's Artifact messages, and have several builds.
const ELEMENTS: [char; 4] = ['a', 'b', 'c', 'e'];

/// Every listing is compared with these artifacts, so their files are hashed only once.
static ARTIFACTS: LazyLock<BTreeMap<(Release, Build), SyntheticArtifact>> = LazyLock::new(|| {
    let all =
        Release::all().flat_map(|release| release.builds().map(move |build| (release, build)));
    all.map(|(release, build)| ((release, build), release.assemble(build)))
        .collect()
});

static CONTENTS: LazyLock<Vec<(File, Content)>> = LazyLock::new(|| {
    let files: BTreeSet<File> = Release::all().flat_map(Release::files).collect();
    let contents = files.into_iter().map(|file| (file, Content::of(file)));
    contents.collect()
});

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(usize);

pub type Releases = BTreeSet<Release>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct File(&'static str);

/// One of the artifacts that are pushed under the keys of a release. Every successful build has all
/// files of the release, and a small file of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Build {
    Original,
    Rebuilt,
    /// A successful build that comes from a leaked token.
    Bad,
    Failed,
}

struct Content {
    bytes: Bytes,
    /// The markers in `bytes`. No other file contains them.
    markers: Vec<String>,
}

impl Release {
    /// The release that real BuildStream builds and pulls, as the element `h.img.bst`.
    pub(crate) const BUILT: Release = Release(7);

    pub fn all() -> impl Iterator<Item = Release> + Clone {
        (0..RELEASES.len()).map(Release)
    }

    pub fn files(self) -> impl Iterator<Item = File> {
        RELEASES[self.0].1.iter().copied()
    }

    pub(crate) fn own_file(self) -> File {
        self.files().last().expect("a release has files")
    }

    /// Returns the element with the release's cache keys, if the release is one of the
    /// `ELEMENTS`.
    pub fn element(self) -> Option<Element> {
        self.is_element().then(|| Element::named(&self.to_string()))
    }

    pub(crate) fn is_element(self) -> bool {
        ELEMENTS.contains(&RELEASES[self.0].0)
    }

    pub fn builds(self) -> impl Iterator<Item = Build> {
        let others = self
            .is_element()
            .then_some([Build::Rebuilt, Build::Bad, Build::Failed]);
        [Build::Original]
            .into_iter()
            .chain(others.into_iter().flatten())
    }

    /// Returns the URI that is pinned, or for `BUILT` the prefix of its URIs.
    pub fn uri(self) -> String {
        match self.element() {
            Some(element) => element.strong_uri(),
            None if self == Release::BUILT => format!("{ARTIFACT_PREFIX}os/"),
            None => format!("urn:release:{self}"),
        }
    }

    pub fn artifact(self, build: Build) -> &'static SyntheticArtifact {
        &ARTIFACTS[&(self, build)]
    }

    fn assemble(self, build: Build) -> SyntheticArtifact {
        let files = self.files().map(File::bytes);
        let build_id = Bytes::from(format!("{build:?} build of {self}"));
        match self.element() {
            None => SyntheticArtifact::new(&self.uri(), files),
            Some(element) if build == Build::Failed => element.failure(),
            Some(element) => element.success(files.chain([build_id])),
        }
    }
}

impl File {
    /// The files that histories purge. The second is stored as chunks.
    pub(crate) const SECRETS: [File; 2] = [File("key"), File("disk")];

    pub fn all() -> impl Iterator<Item = File> {
        CONTENTS.iter().map(|(file, _)| *file)
    }

    pub fn releases(self) -> Releases {
        let has_it = |release: &Release| release.files().any(|file| file == self);
        Release::all().filter(has_it).collect()
    }

    /// Returns `true` if this file has exactly the bytes of one chunk of `other`.
    pub(crate) fn is_chunk_of(self, other: File) -> bool {
        (self, other) == (File("zeros"), File("disk"))
    }

    pub fn bytes(self) -> Bytes {
        self.content().bytes.clone()
    }

    pub(crate) fn is_small(self) -> bool {
        self.content().bytes.len() == SMALL_BYTES
    }

    pub(crate) fn markers(self) -> &'static [String] {
        &self.content().markers
    }

    fn content(self) -> &'static Content {
        let found = CONTENTS.iter().find(|(file, _)| *file == self);
        &found.expect("every file is in a release").1
    }
}

impl Content {
    /// Together, `e.img` and `f.img` fill three quarters of a pack, and `disk` crosses its end.
    fn of(File(name): File) -> Content {
        let (base, own, zeros) = match name {
            "zeros" => (0, 0, CHUNK_BYTES),
            "e.img" | "f.img" => (BASE_BYTES, 800_000, 0),
            "h.img" => (BASE_BYTES, 100_000, 0),
            "disk" => (BASE_BYTES / 2, 1_800_000, 2 * CHUNK_BYTES + 1),
            _ => (0, SMALL_BYTES, 0),
        };
        let seed = Digest::of(name.as_bytes()).hash;
        let seed = seed[..8]
            .iter()
            .fold(0, |all, byte| all << 8 | u64::from(*byte));
        let mut own = random::bytes(seed, own);
        let mut markers = Vec::new();
        for part in own.chunks_mut(MARKER_INTERVAL_BYTES) {
            let marker = Digest::of(part).hex()[..MARKER_BYTES].to_owned();
            part[..MARKER_BYTES].copy_from_slice(marker.as_bytes());
            markers.push(marker);
        }
        let bytes = [random::bytes(0, base), own, vec![0; zeros]].concat();
        Content {
            bytes: bytes.into(),
            markers,
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        RELEASES[self.0].0.fmt(out)
    }
}

impl fmt::Display for File {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}
