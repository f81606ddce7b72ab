//! Generated BuildStream artifacts that share files, and a client that pushes and pulls them.

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use weir_chaos_tests::{
    harness::{fleet::Node, random},
    workloads::{
        artifact_builder::{ArtifactBuilder, ArtifactMessage, Entry},
        client::BlockingClient,
        load::{
            connection::{CallResult, Connection},
            content::Digest,
            verify,
        },
        requests,
    },
};
use weir_proto::asset::PushBlobRequest;

use super::schedule::TIMEOUT;

const URI_PREFIX: &str = "urn:fdc:buildstream.build:2020:artifact:chaos/element/";

const KIB: usize = 1 << 10;

/// An artifact of about 1.5 MiB, whose contents are determined by the seed and its number.
pub(super) struct Artifact {
    pub(super) uri: String,
    /// The digest of the Artifact message, which the ref points to.
    digest: Digest,
    push: PushBlobRequest,
    /// The closure. The Artifact message comes last.
    blobs: Vec<(Digest, Bytes)>,
}

impl Artifact {
    pub(super) fn new(seed: u64, number: u64) -> Self {
        Self::with_image(seed, number, 0)
    }

    /// Returns an artifact with an additional file of `image_bytes`.
    pub(super) fn with_image(seed: u64, number: u64, image_bytes: usize) -> Self {
        let rng = |stream: u64| SmallRng::seed_from_u64(seed.rotate_left(32) ^ stream);
        let (mut own, mut common) = (rng(2 * number + 1), rng(u64::MAX));
        let mut builder = ArtifactBuilder::default();

        let mut files = Vec::from_iter((0..12).map(|_| file(&mut own, 1..40 * KIB)));
        // Some of these exceed 1 MiB, so nodes store them outside segments and the archive splits
        // them.
        files.push(file(&mut own, 100 * KIB..1_500 * KIB));
        if image_bytes > 0 {
            files.push(random::compressible(own.random(), image_bytes));
        }
        // One file is also in the previous artifact, and one in the next.
        let linked = [number, number + 1].map(|link| file(&mut rng(2 * link), KIB..400 * KIB));
        let everywhere = (0..4).map(|_| file(&mut common, 1..20 * KIB));
        let directories = [
            ("common", directory(&mut builder, everywhere)),
            ("linked", directory(&mut builder, linked)),
            ("own", directory(&mut builder, files)),
        ];
        let root = builder.directory(&directories);
        let [log, metadata] =
            ["log", "metadata"].map(|what| builder.blob(format!("{what} {number}")));
        let digest = builder.artifact(&ArtifactMessage {
            low_diversity_meta: Some(metadata.to_wire()),
            ..ArtifactMessage::new(root, &[log])
        });

        let uri = format!("{URI_PREFIX}{number:064}");
        let push = requests::push_with_references(&[&uri], digest, &[log, metadata], &[root]);
        Self {
            uri,
            digest,
            push,
            blobs: builder.blobs,
        }
    }

    /// Returns the number of the artifact with this URI.
    pub(super) fn number(uri: &str) -> Option<u64> {
        uri.strip_prefix(URI_PREFIX)?.parse().ok()
    }

    /// Uploads the blobs that are missing, and pushes the ref.
    pub(super) fn push(&self, node: &Node) -> CallResult<()> {
        let missing = self.missing_blobs(node)?;
        call(&node.client, async |connection| {
            for (_, data) in self.blobs.iter().filter(|it| missing.contains(&it.0)) {
                connection.upload_streamed(data.clone()).await?;
            }
            connection.push_blob(self.push.clone()).await
        })
    }

    /// Returns the blobs that are missing in the cluster. FindMissing queries no upstream or
    /// bucket.
    pub(super) fn missing_blobs(&self, node: &Node) -> CallResult<Vec<Digest>> {
        let digests = Vec::from_iter(self.digests());
        call(&node.client, async |it| it.find_missing(&digests).await)
    }

    /// Fetches the ref without reading any blob. Fails with DATA_LOSS if it has the wrong digest.
    pub(super) fn fetch(&self, url: &str) -> CallResult<()> {
        call(url, async |it| {
            verify::ref_target(it, &self.uri, self.digest).await
        })
    }

    /// Fetches the ref and reads every blob, the small ones in a batch. Fails with DATA_LOSS if any
    /// bytes are wrong.
    pub(super) fn pull(&self, url: &str) -> CallResult<()> {
        self.fetch(url)?;
        let is_small = |digest: &Digest| digest.size <= verify::SMALL_BYTES;
        let (small, large): (Vec<_>, Vec<_>) = self.digests().partition(is_small);
        call(url, async |connection| {
            for (digest, data) in small.iter().zip(connection.batch_read(&small).await?) {
                verify::check(connection, *digest, &data?)?;
            }
            for digest in large {
                verify::whole(connection, digest).await?;
            }
            Ok(())
        })
    }

    fn digests(&self) -> impl Iterator<Item = Digest> {
        self.blobs.iter().map(|(digest, _)| *digest)
    }
}

/// Adds these files and a directory that lists them.
fn directory(builder: &mut ArtifactBuilder, files: impl IntoIterator<Item = Vec<u8>>) -> Entry {
    let entry = |(index, data)| (format!("{index:02}"), Entry::File(builder.blob(data)));
    let entries = Vec::from_iter(files.into_iter().enumerate().map(entry));
    Entry::Directory(builder.directory(&entries))
}

/// Returns the contents of a random file, which is compressible half of the time.
fn file(rng: &mut SmallRng, sizes: std::ops::Range<usize>) -> Vec<u8> {
    let (seed, size) = (rng.random(), rng.random_range(sizes));
    match rng.random() {
        true => random::compressible(seed, size),
        false => random::bytes(seed, size),
    }
}

/// Makes calls on a new connection, which no earlier fault can have broken.
fn call<T>(url: &str, calls: impl AsyncFnOnce(&Connection) -> CallResult<T>) -> CallResult<T> {
    let client = BlockingClient::with_timeout(url, TIMEOUT);
    client.expect("a node's URL is valid").call(calls)
}
