//! Background clients of a measurement. They stop when their `Crowd` is dropped.

use std::{ops::Range, time::Duration};

use anyhow::{Error, Result};
use futures::future::join_all;
use tokio::{
    sync::oneshot,
    task::JoinSet,
    time::{interval, timeout},
};
use weir_chaos_tests::workloads::load::content::Digest;

use super::{
    client::{Client, Protocol},
    node::Node,
};

/// Number of slow uploads, and also of stalled downloads, per caller.
pub(super) const TRANSFERS: usize = 50;

/// Timeout of a measured call, and of the start of a transfer.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Crowd {
    tasks: JoinSet<Result<()>>,
    failures: Vec<Error>,
}

impl Crowd {
    pub(super) fn spawn(&mut self, client: impl Future<Output = Result<()>> + Send + 'static) {
        self.tasks.spawn(client);
    }

    /// Adds callers with slow uploads and stalled downloads of `blob`, and waits for each to begin.
    pub(super) async fn add_slow(
        &mut self,
        node: &Node,
        protocol: Protocol,
        callers: Range<usize>,
        blob: Digest,
    ) -> Result<()> {
        // Each upload sends once per second, so stagger their starts to spread the load.
        let mut pace = interval(Duration::from_millis(2));
        let mut beginning = Vec::new();
        for address in callers.map(|number| node.caller(number)) {
            let first = match Client::connect(&address, protocol).await {
                Ok(first) => first,
                Err(error) => {
                    self.failures.push(error);
                    continue;
                }
            };
            for is_upload in [true, false].repeat(TRANSFERS) {
                pace.tick().await;
                let client = first.another(&address);
                let (begun, has_begun) = oneshot::channel();
                let begun = || _ = begun.send(());
                self.spawn(async move {
                    if is_upload {
                        client.await?.trickle(begun).await
                    } else {
                        client.await?.stall(blob, begun).await
                    }
                });
                beginning.push(has_begun);
            }
        }
        // If a transfer fails to start, its task reports the reason.
        timeout(CALL_TIMEOUT, join_all(beginning)).await?;
        Ok(())
    }

    /// Returns the number of clients that are still running.
    pub(super) fn active(&mut self) -> usize {
        while let Some(ended) = self.tasks.try_join_next() {
            self.failures
                .extend(ended.unwrap_or_else(|panic| Err(panic.into())).err());
        }
        self.tasks.len()
    }

    /// Stops all clients, and fails if any of them has failed.
    pub(super) async fn end(mut self) -> Result<()> {
        self.active();
        self.tasks.shutdown().await;
        let count = self.failures.len();
        let first = self.failures.into_iter().next();
        first.map_or(Ok(()), |error| {
            Err(error.context(format!("{count} clients failed")))
        })
    }
}
