//! Latency: of small calls beside large uploads, and of a link to a client far away.

use std::{io, thread, time::Duration};

use anyhow::{Context, Result};
use bytes::BytesMut;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    runtime::Runtime,
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};

use super::{
    calls::{Blob, Client, on_one_thread},
    servers::Server,
    workloads::{KIB, MEASURED},
};

/// Half of the round trip of a distant client.
const ONE_WAY: Duration = Duration::from_micros(12_500);

/// Rest between two small calls.
const PACE: Duration = Duration::from_millis(1);

/// The 99th percentile of small reads in milliseconds, while another client uploads these blobs,
/// or none.
pub(super) fn p99_beside(server: &Server, uploads: &[Blob]) -> Result<f64> {
    let (small, endpoint, uploads) = (Blob::unique(KIB), server.endpoint.clone(), uploads.to_vec());
    let beside = async move {
        let client = Client::connect(&endpoint).await?;
        if uploads.is_empty() {
            sleep(MEASURED).await;
        }
        for blob in uploads {
            client.write(blob).await?;
        }
        Ok(())
    };
    rustix::fs::sync();
    on_one_thread(async {
        let client = Client::connect(&server.endpoint).await?;
        client.write(small.clone()).await?;
        let beside = thread::spawn(|| on_one_thread(beside));
        let mut took = Vec::new();
        while !beside.is_finished() || took.is_empty() {
            let began = Instant::now();
            client.read(&small).await?;
            took.push(began.elapsed());
            sleep(PACE).await;
        }
        beside.join().expect("it does not panic")?;
        took.sort();
        Ok(took[took.len() * 99 / 100].as_secs_f64() * 1e3)
    })
}

/// A server behind a proxy for one connection, which makes each round trip take 25 ms.
pub(super) fn far_away(server: &Server) -> Result<Server> {
    let to = server
        .endpoint
        .uri()
        .authority()
        .context("no address")?
        .to_string();
    let tasks = Runtime::new()?;
    let listener = tasks.block_on(TcpListener::bind("127.0.0.1:0"))?;
    let address = listener.local_addr()?;
    tasks.spawn(async move {
        let client = listener.accept().await?.0.into_split();
        let server = TcpStream::connect(to).await?.into_split();
        tokio::try_join!(delay(client.0, server.1), delay(server.0, client.1))
    });
    Server::in_process(address, tasks)
}

async fn delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> io::Result<()> {
    to.as_ref().set_nodelay(true)?;
    // Bounded by the flow control of HTTP/2.
    let (wire, mut arriving) = mpsc::unbounded_channel();
    let receive = async move {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(256 * KIB);
            let is_over = from.read_buf(&mut buffer).await? == 0;
            if is_over
                || wire
                    .send((Instant::now() + ONE_WAY, buffer.split()))
                    .is_err()
            {
                return Ok(());
            }
        }
    };
    let send = async {
        while let Some((at, bytes)) = arriving.recv().await {
            sleep_until(at).await;
            to.write_all(&bytes).await?;
        }
        Ok(())
    };
    tokio::try_join!(receive, send).map(drop)
}
