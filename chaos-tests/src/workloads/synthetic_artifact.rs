//! An artifact with chosen files, for tests that need to know every blob of a closure.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;

use crate::workloads::{
    artifact_builder::{ArtifactMessage, Entry, encode_directory, numbered},
    client::BlockingClient,
    load::content::Digest,
    requests,
};

/// The start of the URIs of BuildStream 2 artifacts.
pub const ARTIFACT_PREFIX: &str = "urn:fdc:buildstream.build:2020:artifact:";

/// Parts of the reasons that a cluster gives when it drops a push to protect a ref.
const DROP_REASONS: [&str; 3] = ["failed build", "immutable", "blocked"];

/// A ref whose target depends on one directory of files.
pub struct SyntheticArtifact {
    pub uri: String,
    pub files: Vec<Bytes>,
    target: Bytes,
    root: Bytes,
    weak_uri: Option<String>,
}

/// The name and the cache keys of a BuildStream element in the project `synthetic`.
pub struct Element {
    name: String,
    pub strong_key: String,
    weak_key: String,
}

impl Element {
    /// Derives the keys from the name. Recorded data directories contain them, so they must not
    /// change.
    pub fn named(name: &str) -> Self {
        let key = |kind: &str| Digest::of(format!("{kind} key of {name}").as_bytes()).hex();
        Self {
            name: name.to_owned(),
            strong_key: key("strong"),
            weak_key: key("weak"),
        }
    }

    /// Returns the same element with other dependencies, which change only its strong key.
    #[must_use]
    pub fn in_version(self, version: u64) -> Self {
        Self {
            strong_key: Digest::of(format!("{} {version}", self.strong_key).as_bytes()).hex(),
            ..self
        }
    }

    pub fn strong_uri(&self) -> String {
        self.uri(&self.strong_key)
    }

    pub fn weak_uri(&self) -> String {
        self.uri(&self.weak_key)
    }

    /// Returns a successful build, which is pushed under both keys.
    pub fn success(&self, files: impl IntoIterator<Item = Bytes>) -> SyntheticArtifact {
        self.build(true, files)
    }

    /// Returns a failed build, which is pushed under both keys.
    pub fn failure(&self) -> SyntheticArtifact {
        self.build(
            false,
            [Bytes::from(format!("partial output of {}", self.name))],
        )
    }

    fn build(
        &self,
        build_success: bool,
        files: impl IntoIterator<Item = Bytes>,
    ) -> SyntheticArtifact {
        let opaque = SyntheticArtifact::new(&self.strong_uri(), files);
        let message = ArtifactMessage {
            build_success,
            strong_key: self.strong_key.clone(),
            weak_key: self.weak_key.clone(),
            ..ArtifactMessage::new(Digest::of(&opaque.root), &[])
        };
        SyntheticArtifact {
            target: message.encode_to_vec().into(),
            weak_uri: Some(self.weak_uri()),
            ..opaque
        }
    }

    fn uri(&self, key: &str) -> String {
        format!("{ARTIFACT_PREFIX}synthetic/{}/{key}", self.name)
    }
}

impl SyntheticArtifact {
    pub fn new(uri: &str, files: impl IntoIterator<Item = Bytes>) -> Self {
        let files = Vec::from_iter(files);
        let entries = files.iter().map(|file| Entry::File(Digest::of(file)));
        let root = encode_directory(&numbered(entries));
        Self {
            uri: uri.to_owned(),
            target: format!("{uri} has the files of {}", Digest::of(&root)).into(),
            root,
            files,
            weak_uri: None,
        }
    }

    /// Returns the digest that the ref points to.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.target)
    }

    /// Uploads the closure and pushes the ref.
    pub fn push(&self, client: &BlockingClient) -> Result<()> {
        self.push_as(client, None)
    }

    /// Like [`push`](Self::push), with a client token if one is given. It also succeeds if the
    /// cluster acknowledges the push and drops it to protect a ref.
    pub fn offer(&self, client: &BlockingClient, token: Option<&str>) -> Result<()> {
        self.push_as(client, token).or_else(|error| {
            let text = error.to_string();
            let has_reason = DROP_REASONS.iter().any(|reason| text.contains(reason));
            ensure!(text.contains("not kept") && has_reason, error);
            Ok(())
        })
    }

    fn push_as(&self, client: &BlockingClient, token: Option<&str>) -> Result<()> {
        for blob in self.blobs() {
            client.write(blob.clone())?;
        }
        self.push_ref(client, token)
    }

    /// Pushes the ref of a closure that is already uploaded.
    pub(crate) fn push_ref(&self, client: &BlockingClient, token: Option<&str>) -> Result<()> {
        let uris = Vec::from_iter([&self.uri].into_iter().chain(&self.weak_uri));
        let trees = [Digest::of(&self.root)];
        let request = requests::push_with_references(&uris, self.digest(), &[], &trees);
        Ok(client.push_as(request, token)?)
    }

    /// Fetches the ref and reads its closure.
    pub fn pull(&self, client: &BlockingClient) -> Result<()> {
        self.fetch(client)?;
        self.read(client)
    }

    /// Fails unless the ref is a hit with the right target.
    pub fn fetch(&self, client: &BlockingClient) -> Result<()> {
        let found = client.fetch(&self.uri);
        let found = found.with_context(|| format!("cannot fetch {}", self.uri))?;
        ensure!(found == self.digest(), "{} is {found}", self.uri);
        Ok(())
    }

    /// Reads and verifies every blob of the closure.
    pub fn read(&self, client: &BlockingClient) -> Result<()> {
        for digest in self.blobs().map(|blob| Digest::of(blob)) {
            let read = client.download(digest);
            read.with_context(|| format!("cannot read {digest} of {}", self.uri))?;
        }
        Ok(())
    }

    /// Returns the number of files that FindMissingBlobs reports. The call renews the leases of the
    /// other files.
    pub fn missing_files(&self, client: &BlockingClient) -> Result<usize> {
        let digests = Vec::from_iter(self.files.iter().map(|file| Digest::of(file)));
        Ok(client.find_missing(&digests)?.len())
    }

    /// Returns the blobs of the closure.
    pub fn blobs(&self) -> impl Iterator<Item = &Bytes> {
        [&self.target, &self.root].into_iter().chain(&self.files)
    }
}
