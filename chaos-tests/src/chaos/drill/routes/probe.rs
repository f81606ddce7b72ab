//! A client that calls the route continuously and never sends a request twice. It counts the failed
//! requests that the retries of build tools hide.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Error, Result, anyhow};
use tokio::time::{sleep, timeout};

use crate::{
    harness::{routes::RoutedCluster, runtime::single_threaded, support::sample},
    workloads::{
        load::{call_error::CallError, verify},
        routed_client::{Pauses, RoutedClient},
    },
};

/// Pause between two rounds of four calls.
const ROUND_PAUSE: Duration = Duration::from_millis(200);

/// Time after which a call counts as failed.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Requests {
    pub(super) count: usize,
    pub(super) failures: Vec<String>,
}

/// A running probe, which stops when it is dropped.
pub(super) struct Probe {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<Requests>>,
}

impl Probe {
    pub(super) fn start(cluster: &RoutedCluster) -> Result<Probe> {
        let runtime = single_threaded()?;
        let client = runtime.block_on(async { RoutedClient::with_keepalive(cluster) })?;
        let is_stopped = Arc::new(AtomicBool::new(false));
        let flag = is_stopped.clone();
        let thread = thread::spawn(move || {
            let mut requests = Requests::default();
            while !flag.load(Ordering::Relaxed) {
                runtime.block_on(async {
                    requests.round(&client).await;
                    sleep(ROUND_PAUSE).await;
                });
            }
            requests
        });
        Ok(Probe {
            is_stopped,
            thread: Some(thread),
        })
    }

    pub(super) fn stop(mut self) -> Result<Requests> {
        self.is_stopped.store(true, Ordering::Relaxed);
        let requests = self.thread.take().and_then(|thread| thread.join().ok());
        requests.ok_or_else(|| anyhow!("the probe panicked"))
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl Requests {
    /// Writes and reads a blob and a ref. Stops at the first failure.
    async fn round(&mut self, client: &RoutedClient) -> Option<()> {
        let data = sample(rand::random(), 200);
        let write = || client.write(&data, Pauses::default());
        let digest = self.call("Write", write).await?;
        self.call("Read", || client.read(digest)).await?;
        let uri = format!("urn:probe:{}", digest.hex());
        let connection = &client.connection;
        self.call("PushBlob", || connection.push(&uri, digest))
            .await?;
        let fetch = || verify::ref_target(connection, &uri, digest);
        self.call("FetchBlob", fetch).await
    }

    /// tonic fails a request that is still in its queue when GOAWAY arrives, which no server can
    /// prevent. Like the gRPC libraries of build tools, the probe moves it to a new connection
    /// once.
    async fn call<T, E: Into<Error>, F: Future<Output = Result<T, E>>>(
        &mut self,
        name: &str,
        call: impl Fn() -> F,
    ) -> Option<T> {
        self.count += 1;
        let attempt = async || match timeout(CALL_TIMEOUT, call()).await {
            Ok(result) => result.map_err(Into::into),
            Err(_) => Err(anyhow!("no response")),
        };
        let is_unsent = |error: &Error| {
            error
                .downcast_ref()
                .is_some_and(|error: &CallError| error.is_unsent)
        };
        let result = match attempt().await {
            Err(error) if is_unsent(&error) => attempt().await,
            result => result,
        };
        let record = |error| self.failures.push(format!("{name}: {error:#}"));
        result.map_err(record).ok()
    }
}
