//! Fault `crowd`: overload by a thousand uploads that begin at once.

use std::{
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use serde_json::json;
use tokio::task::JoinSet;

use super::Fault;
use crate::{
    harness::{fleet::Fleet, runtime},
    workloads::load::{
        connection::{Connection, upload_name},
        content::{Content, Digest},
    },
};

/// Number of concurrent uploads, each of a distinct blob. All their replicas fit on the volumes of
/// every scenario.
const UPLOADS: u32 = 1_000;
const BLOB_BYTES: u64 = 64 << 10;

/// Number of connections that the uploads share. Each simulates one build machine.
const CONNECTIONS: usize = 60;

/// Timeout of the clients.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The event that is logged when some of the uploads fail.
pub(crate) const CROWD_FAILED: &str = "turned clients away";

/// Uploads to all members concurrently. Every upload must succeed within the client timeout, and
/// its blob must be found afterwards. Healing waits for the uploads to finish.
pub(super) struct Crowd {
    seed: u64,
    uploads: Option<JoinHandle<Result<()>>>,
}

impl Crowd {
    pub(super) fn new(seed: u64) -> Crowd {
        Crowd {
            seed,
            uploads: None,
        }
    }
}

impl Fault for Crowd {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let members = fleet.members().into_iter();
        let urls: Vec<String> = members.map(|n| fleet.node(n).client.clone()).collect();
        let detail = json!({"uploads": UPLOADS, "bytes": BLOB_BYTES});
        fleet.events().enter("crowd", detail);
        // A new thread inherits the network namespace of its parent.
        let inside = fleet.enter()?;
        let seed = self.seed;
        let uploads = runtime::spawn("crowd", move || upload_at_once(seed, urls));
        drop(inside);
        self.uploads = Some(uploads?);
        Ok(())
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        let Some(uploads) = self.uploads.take() else {
            return Ok(());
        };
        let began = Instant::now();
        let done = uploads.join().map_err(|_| anyhow!("the crowd panicked"))?;
        match done {
            Ok(()) => {
                let detail = json!({"waited_ms": began.elapsed().as_millis() as u64});
                fleet.events().enter("crowd served", detail);
            }
            Err(error) => {
                let detail = json!({"why": format!("{error:#}")});
                fleet.events().enter(CROWD_FAILED, detail);
            }
        }
        Ok(())
    }
}

/// Uploads the blobs of one crowd to these nodes. Fails unless all are accepted and then found.
pub async fn upload_at_once(seed: u64, urls: Vec<String>) -> Result<()> {
    let connections = (0..CONNECTIONS).map(|number| {
        let at = number % urls.len();
        anyhow::Ok(Arc::new(Connection::at(
            at as u16,
            &urls[at],
            CLIENT_TIMEOUT,
        )?))
    });
    let connections: Vec<Arc<Connection>> = connections.collect::<Result<_>>()?;
    let mut uploads = JoinSet::new();
    for key in 0..UPLOADS {
        let node = Arc::clone(&connections[key as usize % CONNECTIONS]);
        uploads.spawn(async move {
            let content = Content {
                seed,
                key,
                value: 0,
                length: BLOB_BYTES,
            };
            let bytes = Bytes::from(content.bytes());
            let name = Digest::of(&bytes);
            let upload = upload_name(name, u64::from(key));
            node.write(&upload, bytes, 0).await.map(|()| name)
        });
    }
    let responses = uploads.join_all().await;
    let (stored, failed): (Vec<_>, Vec<_>) = responses.into_iter().partition(Result::is_ok);
    if let Some(Err(first)) = failed.first() {
        return Err(anyhow!(
            "{} of {UPLOADS} uploads failed: {first}",
            failed.len()
        ));
    }
    let stored: Vec<Digest> = stored.into_iter().flatten().collect();
    for node in &connections[..urls.len()] {
        let missing = node.find_missing(&stored).await?;
        let count = missing.len();
        ensure!(count == 0, "{count} of {UPLOADS} uploads are not found");
    }
    Ok(())
}
