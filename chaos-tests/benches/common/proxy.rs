//! A TCP proxy on loopback that adds a round trip of 25 ms and limits nothing else.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Result;
use bytes::BytesMut;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    runtime::{Builder, Runtime},
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::KIB;

/// Tokio rounds each deadline up to a whole millisecond, which makes this 12.5 ms on average.
const ONE_WAY: Duration = Duration::from_millis(12);

/// A running proxy, which stops when it is dropped.
pub(crate) struct Proxy {
    pub(crate) socket: SocketAddr,
    forwarded: Arc<AtomicUsize>,
    _tasks: Runtime,
}

impl Proxy {
    pub(crate) fn to(target: SocketAddr) -> Result<Self> {
        let tasks = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let listener = tasks.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        let (socket, forwarded) = (listener.local_addr()?, Arc::<AtomicUsize>::default());
        let counter = forwarded.clone();
        tasks.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(connect(client, target, counter.clone()));
            }
        });
        Ok(Self {
            socket,
            forwarded,
            _tasks: tasks,
        })
    }

    /// Returns the bytes forwarded so far, in both directions.
    pub(crate) fn forwarded(&self) -> usize {
        self.forwarded.load(Relaxed)
    }
}

async fn connect(client: TcpStream, target: SocketAddr, bytes: Arc<AtomicUsize>) -> io::Result<()> {
    let server = TcpStream::connect(target).await?.into_split();
    let client = client.into_split();
    let up = delay(client.0, server.1, &bytes);
    let down = delay(server.0, client.1, &bytes);
    tokio::try_join!(up, down).map(drop)
}

async fn delay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    forwarded: &AtomicUsize,
) -> io::Result<()> {
    to.as_ref().set_nodelay(true)?;
    // HTTP/2 flow control bounds the length of this queue.
    let (queue, mut queued) = mpsc::unbounded_channel();
    let receive = async move {
        let mut buffer = BytesMut::new();
        loop {
            if buffer.capacity() < 32 * KIB {
                buffer.reserve(512 * KIB);
            }
            let read = from.read_buf(&mut buffer).await?;
            forwarded.fetch_add(read, Relaxed);
            let due = Instant::now() + ONE_WAY;
            if read == 0 || queue.send((due, buffer.split())).is_err() {
                return Ok(());
            }
        }
    };
    let send = async {
        while let Some((due, bytes)) = queued.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(receive, send).map(drop)
}
