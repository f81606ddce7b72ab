//! Protects: a gateway serves nothing that contains a purged blob, even while a store still has it,
//! and a client that sends the blob again gets no error. The store of these tests never erases.

use std::{future::ready, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use http::Request;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tonic::Code;
use weir_auth::access::Access;
use weir_core::{Digest, Error};
use weir_daemon::{assemble::ClientPortParts, config::ApiConfig};
use weir_metadata::{
    ClusterState, Command, ContentHash, Ref, RefKey, Response,
    consensus::{Consensus, Roles},
    testing::MemoryConsensus,
};
use weir_proto::{
    asset::push_client::PushClient,
    reapi::{
        ActionResult, OutputDirectory, OutputFile,
        content_addressable_storage_client::ContentAddressableStorageClient,
    },
};
use weir_protocols::http::Usage;
use weir_replication::testing::action_cache;

use crate::{
    asset::{fetch_directory, push_directory, pusher},
    requests,
    support::{Server, code, directory, sample, serve, wire},
};

async fn purge(server: &Server, blob: Digest) {
    let hashes = [ContentHash(blob.hash)].into();
    let purge = Command::PurgeBlob { hashes, at: 1 };
    server.consensus.propose(purge).await.unwrap();
}

async fn get(server: &Server, path: &str) -> u16 {
    server.http(Request::get(path), "").await.status().as_u16()
}

async fn put(server: &Server, path: &str, body: impl Into<Bytes>) {
    let status = server.http(Request::put(path), body).await.status();
    assert!(status.is_success(), "{path}: {status}");
}

#[tokio::test]
async fn a_purged_blob_is_absent_and_its_uploads_are_discarded() {
    let server = Server::start().await;
    let mut cas = ContentAddressableStorageClient::new(server.channel.clone());
    for (seed, len) in [(1, 100), (2, 2 << 20)] {
        let secret = sample(seed, len);
        let digest = server.put(secret.clone()).await;
        let path = format!("/cas/{}", digest.hash_hex());
        assert_eq!(get(&server, &path).await, 200);
        purge(&server, digest).await;
        assert_eq!(get(&server, &path).await, 404);
        let read = requests::batch_read(&[digest]);
        let read = cas.batch_read_blobs(read).await.unwrap().into_inner();
        assert_eq!(
            read.responses[0].status.as_ref().unwrap().code,
            Code::NotFound as i32
        );
        let find = requests::find_missing(&[digest]);
        let found = cas.find_missing_blobs(find).await.unwrap().into_inner();
        assert_eq!(found.missing_blob_digests, [wire(digest)]);

        server.store.inner.clear();
        put(&server, &path, secret.clone()).await;
        let other = sample(seed + 10, 100);
        let update = requests::batch_update(
            [secret, other.clone()].map(|bytes| (Digest::of(&bytes), bytes)),
        );
        let updated = cas.batch_update_blobs(update).await.unwrap().into_inner();
        let codes = updated
            .responses
            .iter()
            .map(|response| response.status.as_ref().map_or(0, |status| status.code));
        assert_eq!(Vec::from_iter(codes), [0, 0]);
        assert_eq!(server.store.inner.digests(), [Digest::of(&other)]);
    }
}

#[tokio::test]
async fn a_cached_ref_is_hidden_at_once_and_a_new_push_is_not_kept() {
    let server = Server::start().await;
    let secret = server.put(sample(1, 100)).await;
    let root = server.put(directory(&[secret], &[])).await;
    let push = async |uri| {
        pusher(&server)
            .push_directory(push_directory(&[uri], root))
            .await
            .unwrap()
    };
    push("before").await;
    fetch_directory(&server, "before").await.unwrap();
    purge(&server, secret).await;
    assert_eq!(
        code(fetch_directory(&server, "before").await),
        Code::NotFound
    );

    // An absent reference would be left out of the closure, and the ref served without it.
    server.store.inner.remove(secret);
    assert!(push("after").await.metadata().contains_key("weir-not-kept"));
    assert_eq!(
        code(fetch_directory(&server, "after").await),
        Code::NotFound
    );
}

#[tokio::test]
async fn values_and_results_that_contain_a_purged_blob_are_misses() {
    let server = Server::start().await;
    let inline = sample(1, 100);
    let piece = sample(2, 100_000);
    let file = server.put(inline.clone()).await;
    let root = server
        .put(directory(
            &[],
            &[server.put(directory(&[Digest::EMPTY], &[])).await],
        ))
        .await;
    let results = [
        ActionResult {
            stdout_raw: inline.clone(),
            ..Default::default()
        },
        ActionResult {
            output_files: vec![OutputFile {
                path: "key".into(),
                digest: Some(wire(file)),
                ..Default::default()
            }],
            ..Default::default()
        },
        ActionResult {
            output_directories: vec![OutputDirectory {
                path: "out".into(),
                root_directory_digest: Some(wire(root)),
                ..Default::default()
            }],
            ..Default::default()
        },
    ];
    let mut entries = vec![
        ("/kv/s/inline".to_owned(), inline.clone()),
        ("/kv/s/piece".to_owned(), piece.clone()),
    ];
    entries.extend(results.iter().map(|result| {
        let bytes = result.encode_to_vec();
        (
            format!("/ac/{}", Digest::of(&bytes).hash_hex()),
            bytes.into(),
        )
    }));
    for (path, body) in &entries {
        put(&server, path, body.clone()).await;
        assert_eq!(get(&server, path).await, 200, "{path}");
    }
    put(&server, "/kv/s/replaced", "older").await;
    for blob in [file, Digest::of(&piece), root] {
        purge(&server, blob).await;
    }
    entries.push(("/kv/s/replaced".to_owned(), inline));
    for (path, body) in entries {
        assert_eq!(
            get(&server, &path).await == 200,
            path.ends_with("replaced"),
            "{path}"
        );
        put(&server, &path, body).await;
        assert_eq!(get(&server, &path).await, 404, "{path}");
    }
}

#[tokio::test]
async fn a_purged_value_of_several_pieces_cannot_be_written_again() {
    let server = Server::start().await;
    let secret = sample(1, 5 << 20);
    put(&server, "/kv/s/key", "older").await;
    purge(&server, Digest::of(&secret)).await;
    put(&server, "/kv/s/key", secret).await;
    assert_eq!(get(&server, "/kv/s/key").await, 404);
}

/// Commits a purge just before each push, when the gateway has checked the closure already.
struct PurgeBeforePush(Arc<MemoryConsensus>, ContentHash);

#[async_trait]
impl Consensus for PurgeBeforePush {
    async fn propose(&self, command: Command) -> Result<Response, Error> {
        if matches!(command, Command::Publish(_)) {
            let hashes = [self.1].into();
            self.0.propose(Command::PurgeBlob { hashes, at: 1 }).await?;
        }
        self.0.propose(command).await
    }

    async fn barrier(&self) -> Result<(), Error> {
        self.0.barrier().await
    }

    async fn opened(&self) -> Result<(), Error> {
        self.0.opened().await
    }

    fn applied_ref(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        self.0.applied_ref(key)
    }

    async fn applied_refs(
        &self,
        after: Option<&RefKey>,
        most: usize,
    ) -> Result<Vec<(RefKey, Ref)>, Error> {
        self.0.applied_refs(after, most).await
    }

    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.0.state()
    }

    fn roles(&self) -> Roles {
        self.0.roles()
    }

    fn now(&self) -> Option<u64> {
        self.0.now()
    }
}

#[tokio::test]
async fn a_push_that_a_purge_overtakes_is_removed_by_its_gateway() {
    let server = Server::start().await;
    let secret = server.put(sample(1, 100)).await;
    let root = server.put(directory(&[secret], &[])).await;
    let parts = ClientPortParts {
        outside: Default::default(),
        chunked: None,
        store: Arc::new(server.store.clone()),
        consensus: Arc::new(PurgeBeforePush(
            server.consensus.clone(),
            ContentHash(secret.hash),
        )),
        action_cache: action_cache(&server.store.inner, &*server.consensus),
        suspects: mpsc::channel(1).0,
        usage: Arc::new(Usage::default),
        refusals: Arc::new(|| Box::pin(ready(false))),
        config: ApiConfig::default(),
    };
    let (_, channel) = serve(parts, Access::parse("").unwrap()).await;
    let mut pusher = PushClient::new(channel);
    let pushed = pusher.push_directory(push_directory(&["late"], root)).await;
    assert!(pushed.unwrap().metadata().contains_key("weir-not-kept"));
    assert_eq!(server.consensus.applied_refs(None, 1).await.unwrap(), []);
}
