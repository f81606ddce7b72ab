//! A network link with a latency and a speed, modelled by TCP proxies on loopback.
//!
//! The proxies end each TCP connection, so the link has no slow start and loses no packets.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Result;
use bytes::{BufMut, BytesMut};
use parking_lot::Mutex;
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

/// Tokio rounds each deadline up to a whole millisecond, which adds this much on average.
const TIMER_LATENESS: Duration = Duration::from_micros(500);

/// Maximum size of one read. On a limited link, this is also the unit in which connections take
/// turns.
const READ_BYTES: usize = 128 << 10;

/// Time for which bytes may queue in front of a limited link before their sender has to wait.
const MAX_QUEUE_TIME: Duration = Duration::from_millis(10);

/// The latency and the speed of a link. The default adds no delay and has no limit.
#[derive(Clone, Copy, Default, Debug)]
pub struct LinkShape {
    pub round_trip: Duration,
    /// The speed in each direction, which all connections share.
    pub megabits_per_second: Option<u32>,
}

/// A running link, which stops when it is dropped.
pub struct Link {
    /// The direction from the clients to the servers, and the opposite one.
    directions: [Arc<Direction>; 2],
    tasks: Runtime,
}

struct Direction {
    shape: LinkShape,
    bytes: AtomicU64,
    /// The time at which a limited link has sent everything that it has accepted.
    idle_at: Mutex<Instant>,
}

impl LinkShape {
    /// Returns the shape of a link that only adds this round trip.
    #[must_use]
    pub const fn of_millis(round_trip: u64) -> Self {
        Self {
            round_trip: Duration::from_millis(round_trip),
            megabits_per_second: None,
        }
    }
}

impl Link {
    pub fn new(shape: LinkShape) -> Result<Self> {
        let direction = |()| {
            Arc::new(Direction {
                shape,
                bytes: AtomicU64::new(0),
                idle_at: Mutex::new(Instant::now()),
            })
        };
        let mut tasks = Builder::new_multi_thread();
        Ok(Self {
            directions: [(); 2].map(direction),
            tasks: tasks.worker_threads(1).enable_all().build()?,
        })
    }

    /// Returns a new address that leads to `server` across the link.
    pub fn to(&self, server: SocketAddr) -> Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let listener = self.tasks.block_on(listener)?;
        let address = listener.local_addr()?;
        let directions = self.directions.clone();
        self.tasks.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(connect(client, server, directions.clone()));
            }
        });
        Ok(address)
    }

    /// Returns the bytes that have crossed the link to the servers, and back.
    #[must_use]
    pub fn bytes(&self) -> [u64; 2] {
        self.directions
            .each_ref()
            .map(|direction| direction.bytes.load(Relaxed))
    }
}

async fn connect(
    client: TcpStream,
    server: SocketAddr,
    [up, down]: [Arc<Direction>; 2],
) -> io::Result<()> {
    let server = TcpStream::connect(server).await?.into_split();
    let client = client.into_split();
    tokio::try_join!(up.carry(client.0, server.1), down.carry(server.0, client.1)).map(drop)
}

impl Direction {
    async fn carry(&self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> io::Result<()> {
        to.as_ref().set_nodelay(true)?;
        let one_way = (self.shape.round_trip / 2).saturating_sub(TIMER_LATENESS);
        // HTTP/2 flow control bounds the length of this queue.
        let (queue, mut queued) = mpsc::unbounded_channel();
        let receive = async move {
            let mut buffer = BytesMut::new();
            loop {
                if buffer.capacity() < READ_BYTES {
                    buffer.reserve(4 * READ_BYTES);
                }
                let read = from.read_buf(&mut (&mut buffer).limit(READ_BYTES)).await?;
                let sent_at = self.accept(read);
                if read == 0 || queue.send((sent_at + one_way, buffer.split())).is_err() {
                    return Ok(());
                }
                wait_until(sent_at - MAX_QUEUE_TIME).await;
            }
        };
        let send = async {
            while let Some((due, bytes)) = queued.recv().await {
                wait_until(due).await;
                to.write_all(&bytes).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(receive, send).map(drop)
    }

    /// Counts bytes, and returns the time at which the last of them enters the link.
    fn accept(&self, bytes: usize) -> Instant {
        self.bytes.fetch_add(bytes as u64, Relaxed);
        let Some(speed) = self.shape.megabits_per_second else {
            return Instant::now();
        };
        let mut idle_at = self.idle_at.lock();
        let duration = Duration::from_micros(8 * bytes as u64) / speed.max(1);
        *idle_at = Instant::now().max(*idle_at) + duration;
        *idle_at
    }
}

/// Like `sleep_until`, but does not wait for the timer's next tick if the time has passed.
async fn wait_until(time: Instant) {
    if time > Instant::now() {
        sleep_until(time).await;
    }
}
