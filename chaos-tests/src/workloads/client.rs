//! Blocking client of one node, for tests and benchmarks that make one call at a time.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use tokio::runtime::Runtime;
use tonic::Code;
use weir_proto::{asset::PushBlobRequest, reapi::ActionResult};

use crate::{
    harness::{fleet::Node, random, runtime::single_threaded},
    workloads::{
        load::{
            connection::{CallResult, Connection},
            content::Digest,
            scope::{Scope, Terms},
            verify,
        },
        requests,
    },
};

/// Default timeout of a call. A push or a fetch may have to wait for an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout of one upload of [`fill`].
const FILL_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of blobs that [`fill`] uploads. Tests use it only on small nodes.
const MAX_FILL_BLOBS: u64 = 10_000;

/// An expiry, in Unix seconds, that no test reaches.
const YEAR_3000: i64 = 32_503_680_000;

/// A client of one node, with its own connection. The calling thread must be in the clients'
/// network: see [`Fleet::enter`](crate::harness::fleet::Fleet::enter).
pub struct BlockingClient {
    runtime: Runtime,
    node: Connection,
}

impl BlockingClient {
    pub fn of(node: &Node) -> Result<BlockingClient> {
        BlockingClient::at(&node.client)
    }

    /// Returns a client of the port with this URL.
    pub fn at(url: &str) -> Result<BlockingClient> {
        BlockingClient::with_timeout(url, CALL_TIMEOUT)
    }

    /// Returns a client of the port with this URL, whose calls have this timeout.
    pub fn with_timeout(url: &str, timeout: Duration) -> Result<BlockingClient> {
        BlockingClient::within(&Scope::default(), url, timeout)
    }

    /// Returns a client whose blobs and refs are those of a named instance.
    pub fn of_instance(node: &Node, instance: &str) -> Result<BlockingClient> {
        BlockingClient::of_instance_at(&node.client, instance)
    }

    /// Like [`of_instance`](Self::of_instance), for the port with this URL.
    pub fn of_instance_at(url: &str, instance: &str) -> Result<BlockingClient> {
        let scope = Scope::confined(Terms {
            instance: instance.into(),
            dialers: Vec::new(),
            limit_bytes: u64::MAX,
            expire_at: YEAR_3000,
        });
        BlockingClient::within(&scope, url, CALL_TIMEOUT)
    }

    fn within(scope: &Scope, url: &str, timeout: Duration) -> Result<BlockingClient> {
        let runtime = single_threaded()?;
        let node = {
            let _inside = runtime.enter();
            Connection::within(scope, 0, url, timeout)?
        };
        Ok(BlockingClient { runtime, node })
    }

    /// Runs asynchronous calls on this client's connection, and waits for their result.
    pub fn call<T>(&self, calls: impl AsyncFnOnce(&Connection) -> T) -> T {
        self.runtime.block_on(calls(&self.node))
    }

    /// Uploads one blob of at most 3 MiB.
    pub fn upload(&self, data: Bytes) -> CallResult<Digest> {
        self.runtime.block_on(self.node.upload(data))
    }

    /// Uploads a blob of any size as a stream.
    pub fn write(&self, data: Bytes) -> CallResult<Digest> {
        self.runtime.block_on(self.node.upload_streamed(data))
    }

    /// Reads a blob of any size, and checks its digest.
    pub fn download(&self, digest: Digest) -> CallResult<Bytes> {
        self.runtime.block_on(verify::whole(&self.node, digest))
    }

    /// Reads one blob with BatchReadBlobs, and checks its digest.
    pub fn read(&self, digest: Digest) -> Result<Bytes> {
        let response = self.runtime.block_on(self.node.batch_read(&[digest]))?;
        let [data] = <[_; 1]>::try_from(response).expect("one response for one digest");
        let data = data?;
        ensure!(Digest::of(&data) == digest, "wrong bytes for {digest}");
        Ok(data)
    }

    /// Reads all of these blobs.
    pub fn read_all(&self, digests: &[Digest]) -> Result<()> {
        digests
            .iter()
            .try_for_each(|digest| self.read(*digest).map(drop))
    }

    /// Returns the digests that the node reports as missing.
    pub fn find_missing(&self, digests: &[Digest]) -> CallResult<Vec<Digest>> {
        self.runtime.block_on(self.node.find_missing(digests))
    }

    /// Points a ref at a blob.
    pub fn push(&self, uri: &str, digest: Digest) -> CallResult<()> {
        self.runtime.block_on(self.node.push(uri, digest))
    }

    /// Points a ref at a blob that depends on directory trees.
    pub fn push_with_trees(&self, uri: &str, digest: Digest, roots: &[Digest]) -> CallResult<()> {
        let request = requests::push_with_references(&[uri], digest, &[], roots);
        self.push_as(request, None)
    }

    /// Sends a push, with a client token if one is given.
    pub fn push_as(&self, request: PushBlobRequest, token: Option<&str>) -> CallResult<()> {
        let mut node = self.node.clone();
        if let Some(token) = token {
            node = node.with_token(token).expect("a token is printable ASCII");
        }
        self.runtime.block_on(node.push_blob(request))
    }

    /// Returns the digest that a ref points to.
    pub fn fetch(&self, uri: &str) -> CallResult<Digest> {
        let uris = [uri.to_owned()];
        let response = self.runtime.block_on(self.node.fetch_blob(&uris))?;
        Ok(response.1)
    }

    /// Sends the fetch without URIs that BuildStream uses to probe a server.
    pub fn probe(&self) -> CallResult<()> {
        self.runtime.block_on(self.node.fetch_blob(&[])).map(drop)
    }

    /// Returns the result of an action, or `None` on a miss.
    pub fn result(&self, action: Digest) -> CallResult<Option<ActionResult>> {
        let request = requests::get_result(action);
        match self.runtime.block_on(self.node.get_result(request)) {
            Ok(result) => Ok(Some(result)),
            Err(rejection) if rejection.is_absence() => Ok(None),
            Err(rejection) => Err(rejection),
        }
    }

    /// Returns the value of a key in the key-value cache. A miss is NOT_FOUND.
    pub fn get_value(&self, key: &str) -> CallResult<Bytes> {
        self.runtime.block_on(self.node.get_value(key))
    }

    /// Writes the value of a key in the key-value cache.
    pub fn put_value(&self, key: &str, value: Bytes) -> CallResult<()> {
        self.runtime.block_on(self.node.put_value(key, value))
    }

    /// Stores the result of an action.
    pub fn store_result(&self, action: Digest, result: ActionResult) -> CallResult<()> {
        let request = requests::update_result(action, result);
        self.runtime.block_on(self.node.update_result(request))
    }
}

/// Uploads blobs until the node rejects even a small one. Returns the number that it accepted.
pub fn fill(url: &str, seed: u64) -> Result<u64> {
    single_threaded()?.block_on(async {
        let node = Connection::at(0, url, FILL_TIMEOUT)?;
        let mut stored = 0;
        for size in [1 << 20, 32 << 10, 1 << 10, 64] {
            loop {
                ensure!(
                    stored < MAX_FILL_BLOBS,
                    "{url} accepted {stored} blobs and is still not full"
                );
                let data = Bytes::from(random::bytes(seed + stored, size));
                let outcomes = node.batch_update(&[(Digest::of(&data), data)]).await?;
                match outcomes.into_iter().collect::<Result<(), _>>() {
                    Ok(()) => stored += 1,
                    Err(rejection) if rejection.code == Code::ResourceExhausted => break,
                    Err(rejection) => return Err(rejection.into()),
                }
            }
        }
        Ok(stored)
    })
}

/// Uploads `mib` MiB of incompressible blobs, so that a full store evicts others. Like a build, it
/// retries uploads that are rejected while leases prevent eviction.
pub fn displace(url: &str, seed: u64, mib: u64) -> Result<()> {
    single_threaded()?.block_on(async {
        let node = Connection::at(0, url, FILL_TIMEOUT)?;
        for number in 0..mib {
            let data = Bytes::from(random::bytes(seed << 32 | number, 1 << 20));
            let blob = [(Digest::of(&data), data)];
            let mut tries = 0;
            while let Some(Err(rejection)) = node.batch_update(&blob).await?.pop() {
                tries += 1;
                if rejection.code != Code::ResourceExhausted || tries > 120 {
                    return Err(rejection.into());
                }
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
        }
        Ok(())
    })
}
