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
                .is_some_and(|it: &CallError| it.is_unsent)
        };
        let result = match attempt().await {
            Err(error) if is_unsent(&error) => attempt().await,
            result => result,
        };
        let record = |error| self.failures.push(format!("{name}: {error:#}"));
        result.map_err(record).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready};

    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncWriteExt, duplex};
    use tonic::{Status, transport::Endpoint};

    use super::*;
    use crate::workloads::load::connection::Connection;

    const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    /// The first frame of a graceful shutdown, which has no error and allows all streams.
    const GOAWAY: &[u8] = b"\0\0\x08\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\0";

    /// Returns the number of attempts and of failures, if the first attempt ends with `refusal`.
    async fn attempts_and_failures(rejection: CallError) -> (usize, usize) {
        let (mut requests, attempts) = (Requests::default(), Cell::new(0));
        let call = || async {
            match attempts.replace(attempts.get() + 1) {
                0 => Err(rejection.clone()),
                _ => Ok(()),
            }
        };
        requests.call("Write", call).await;
        (attempts.get(), requests.failures.len())
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_still_queued_at_goaway_is_retried() {
        let (client, mut server) = duplex(1 << 16);
        let mut client = Some(TokioIo::new(client));
        let connector = tower::service_fn(move |_| ready(client.take().ok_or("one connection")));
        let endpoint = Endpoint::from_static("http://cache.example").timeout(CALL_TIMEOUT);
        let channel = endpoint.connect_with_connector(connector).await.unwrap();
        // The client's tasks become idle, and then wake up together with the next call.
        sleep(ROUND_PAUSE).await;
        server
            .write_all(&[SETTINGS, GOAWAY].concat())
            .await
            .unwrap();
        let rejection = Connection::over(channel)
            .find_missing(&[])
            .await
            .unwrap_err();
        assert_eq!(rejection.to_string(), "Cancelled: operation was canceled");
        assert_eq!(attempts_and_failures(rejection).await, (2, 0));
    }

    #[tokio::test]
    async fn a_request_that_the_server_cancels_counts_as_failed() {
        let rejection = CallError::from(&Status::cancelled("operation was canceled"));
        assert_eq!(attempts_and_failures(rejection).await, (1, 1));
    }
}
