//! Concurrent requests, sent from one thread.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use anyhow::Result;
use futures::{TryStreamExt, stream::FuturesUnordered};

use super::{
    client::{Address, Client},
    requests::Request,
};

/// Determines when `send` stops starting requests. By default it sends each request once.
#[derive(Clone, Copy, Default)]
pub(crate) struct Schedule {
    /// Whether to start again with the first request after the last one.
    pub(crate) repeats: bool,
    /// Time after which no further request is started.
    pub(crate) duration: Option<Duration>,
}

/// Opens `count` connections.
pub(crate) async fn connect(address: &Address, count: usize) -> Result<Vec<Client>> {
    let connecting = (0..count).map(|_| Client::connect(address));
    FuturesUnordered::from_iter(connecting).try_collect().await
}

/// Sends each request once.
pub(crate) async fn send_all(
    clients: &[Client],
    concurrency: usize,
    requests: &[Request],
) -> Result<()> {
    send(clients, concurrency, requests, Schedule::default())
        .await
        .map(drop)
}

/// Sends requests in order, and returns how many were sent. Stops at the first failure.
pub(crate) async fn send(
    clients: &[Client],
    concurrency: usize,
    requests: &[Request],
    schedule: Schedule,
) -> Result<usize> {
    let started = Instant::now();
    let sent = &Cell::new(0);
    let has_more = &|| {
        (schedule.repeats || sent.get() < requests.len())
            && schedule
                .duration
                .is_none_or(|limit| started.elapsed() < limit)
    };
    let workers = clients.iter().cycle().take(concurrency);
    let workers = workers.map(|client| async move {
        while has_more() {
            let number = sent.replace(sent.get() + 1);
            client.call(&requests[number % requests.len()]).await?;
        }
        anyhow::Ok(())
    });
    let workers = FuturesUnordered::from_iter(workers);
    workers.try_collect::<Vec<()>>().await?;
    Ok(sent.get())
}
