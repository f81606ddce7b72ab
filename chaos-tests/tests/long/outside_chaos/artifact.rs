//! Generated BuildStream artifacts that share files, and a client that pushes and pulls them.

use bytes::Bytes;
use prost::Message;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use tonic::Status;
use weir_chaos_tests::{
    harness::{fleet::Node, random, runtime::single_threaded},
    workloads::load::{
        connection::{Answer, Connection, upload_name},
        content::Digest,
        refusal::Refusal,
        verify,
    },
};
use weir_proto::{
    asset::PushBlobRequest,
    buildstream::v2::{self, artifact::LogFile},
    reapi::{Directory, DirectoryNode, FileNode},
};

use super::schedule::TIMEOUT;

const URI_PREFIX: &str = "urn:fdc:buildstream.build:2020:artifact:chaos/element/";

const KIB: usize = 1 << 10;

/// An artifact of about 1.5 MiB. Its contents follow from the seed and its number.
pub(super) struct Artifact {
    pub(super) uri: String,
    push: PushBlobRequest,
    /// The closure. The Artifact message comes last.
    blobs: Vec<(Digest, Bytes)>,
}

/// Collects the blobs of an artifact.
#[derive(Default)]
struct Builder(Vec<(Digest, Bytes)>);

impl Artifact {
    pub(super) fn new(seed: u64, number: u64) -> Self {
        Self::with_image(seed, number, 0)
    }

    /// An artifact with one more file, of this size.
    pub(super) fn with_image(seed: u64, number: u64, image_bytes: usize) -> Self {
        let rng = |stream: u64| SmallRng::seed_from_u64(seed.rotate_left(32) ^ stream);
        let (mut own, mut common) = (rng(2 * number + 1), rng(u64::MAX));
        let mut blobs = Builder::default();

        let mut files = Vec::from_iter((0..12).map(|_| file(&mut own, 1..40 * KIB)));
        // Some are over 1 MiB, where blobs leave segments and the archive cuts them.
        files.push(file(&mut own, 100 * KIB..1_500 * KIB));
        if image_bytes > 0 {
            files.push(random::compressible(own.random(), image_bytes));
        }
        // One file is also in the previous artifact, and one in the next.
        let linked = [number, number + 1].map(|link| file(&mut rng(2 * link), KIB..400 * KIB));
        let everywhere = (0..4).map(|_| file(&mut common, 1..20 * KIB));
        let directories = [
            ("common", blobs.directory(everywhere)),
            ("linked", blobs.directory(linked)),
            ("own", blobs.directory(files)),
        ];
        let directories = directories.map(|(name, digest)| DirectoryNode {
            name: name.into(),
            digest: Some(digest.to_wire()),
        });
        let root = Directory {
            directories: directories.into(),
            ..Default::default()
        };
        let root = blobs.add(root.encode_to_vec()).to_wire();
        let [log, metadata] =
            ["log", "metadata"].map(|what| blobs.add(format!("{what} {number}").into()).to_wire());
        let message = v2::Artifact {
            files: Some(root.clone()),
            logs: vec![LogFile {
                digest: Some(log.clone()),
            }],
            low_diversity_meta: Some(metadata.clone()),
            ..Default::default()
        };

        let uri = format!("{URI_PREFIX}{number:064}");
        let push = PushBlobRequest {
            uris: vec![uri.clone()],
            blob_digest: Some(blobs.add(message.encode_to_vec()).to_wire()),
            references_blobs: vec![log, metadata],
            references_directories: vec![root],
            ..Default::default()
        };
        let blobs = blobs.0;
        Self { uri, push, blobs }
    }

    /// The number of the artifact with this URI.
    pub(super) fn number(uri: &str) -> Option<u64> {
        uri.strip_prefix(URI_PREFIX)?.parse().ok()
    }

    /// Uploads the blobs that are missing, and pushes the ref.
    pub(super) fn push(&self, node: &Node) -> Answer<()> {
        let missing = self.missing_blobs(node)?;
        call(&node.client, async |connection| {
            for (digest, data) in self.blobs.iter().filter(|it| missing.contains(&it.0)) {
                let upload = upload_name(*digest, rand::random());
                connection.write(&upload, data.clone(), 0).await?;
            }
            connection.push_blob(self.push.clone()).await
        })
    }

    /// The blobs that the cluster itself does not have: FindMissing asks no upstream or bucket.
    pub(super) fn missing_blobs(&self, node: &Node) -> Answer<Vec<Digest>> {
        let digests = Vec::from_iter(self.digests());
        call(&node.client, async |it| it.find_missing(&digests).await)
    }

    /// Fetches the ref, and reads no blob. Another digest than that of this artifact is DATA_LOSS.
    pub(super) fn fetch(&self, url: &str) -> Answer<()> {
        let uris = &self.push.uris;
        let (_, found) = call(url, async |it| it.fetch_blob(uris).await)?;
        match self.digests().last() == Some(found) {
            true => Ok(()),
            false => Err((&Status::data_loss(format!("the ref names {found}"))).into()),
        }
    }

    /// Fetches the ref and reads every blob, the small ones in a batch. Wrong bytes are DATA_LOSS.
    pub(super) fn pull(&self, url: &str) -> Answer<()> {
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

impl Builder {
    fn add(&mut self, data: Vec<u8>) -> Digest {
        let digest = Digest::of(&data);
        self.0.push((digest, data.into()));
        digest
    }

    fn directory(&mut self, files: impl IntoIterator<Item = Vec<u8>>) -> Digest {
        let files = files.into_iter().enumerate().map(|(index, data)| FileNode {
            name: format!("{index:02}"),
            digest: Some(self.add(data).to_wire()),
            ..Default::default()
        });
        let directory = Directory {
            files: files.collect(),
            ..Default::default()
        };
        self.add(directory.encode_to_vec())
    }
}

/// Contents of a file; half of them compress.
fn file(rng: &mut SmallRng, sizes: std::ops::Range<usize>) -> Vec<u8> {
    let (seed, size) = (rng.random(), rng.random_range(sizes));
    match rng.random() {
        true => random::compressible(seed, size),
        false => random::bytes(seed, size),
    }
}

/// Makes calls on a new connection, which no earlier fault can have broken.
fn call<T>(url: &str, calls: impl AsyncFnOnce(&Connection) -> Result<T, Refusal>) -> Answer<T> {
    let runtime = single_threaded().expect("a runtime can be created");
    runtime.block_on(async {
        let connection = Connection::at(0, url, TIMEOUT).expect("a node's URL is valid");
        calls(&connection).await
    })
}
