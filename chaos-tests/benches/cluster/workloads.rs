//! The workloads that are measured, one for each line of the tables.

use std::{
    fmt,
    time::{Duration, Instant},
};

use anyhow::Result;
use futures::{StreamExt, TryStreamExt, stream};
use weir_chaos_tests::harness::process::processor_seconds;

use self::Call::{BatchRead, BatchUpdate, Fetch, FindMissing, Push, Read, Write};
use super::{
    calls::{Blob, Client, on_one_thread},
    servers::Server,
};

/// Time in which calls are begun. Uploads end sooner when their blobs are used up.
pub(super) const MEASURED: Duration = Duration::from_secs(1);

pub(super) const KIB: usize = 1 << 10;
pub(super) const MIB: usize = 1 << 20;

/// Most bytes and blobs that one workload uploads.
const UPLOADED_BYTES: usize = 256 * MIB;
const UPLOADED_BLOBS: usize = 60_000;

pub(super) const WORKLOADS: [Workload; 19] = [
    Workload::new(Write, 1, 64 * MIB, 1),
    Workload::new(Write, 1, 8 * MIB, 16),
    Workload::new(Write, 1, MIB, 1),
    Workload::new(Write, 1, MIB, 16),
    Workload::new(Write, 1, 128 * KIB, 1),
    Workload::new(Write, 1, 128 * KIB, 16),
    Workload::new(Write, 1, 128 * KIB, 100),
    Workload::new(Write, 1, KIB, 1),
    Workload::new(Write, 1, KIB, 16),
    Workload::new(Write, 1, KIB, 100),
    Workload::new(BatchUpdate, 100, 4 * KIB, 8),
    Workload::new(BatchUpdate, 1, KIB, 16),
    Workload::new(Read, 1, 64 * MIB, 1),
    Workload::new(Read, 1, MIB, 8),
    Workload::new(BatchRead, 100, 4 * KIB, 8),
    Workload::new(FindMissing, 1, KIB, 16),
    Workload::new(FindMissing, 1_000, KIB, 8),
    Workload::new(Push, 1, KIB, 16),
    Workload::new(Fetch, 1, KIB, 16),
];

#[derive(Clone, Copy, Debug)]
pub(super) enum Call {
    Write,
    Read,
    BatchUpdate,
    BatchRead,
    FindMissing,
    Push,
    Fetch,
}

/// Calls of one kind, each for so many blobs of one size.
#[derive(Clone, Copy)]
pub(super) struct Workload {
    pub(super) call: Call,
    pub(super) blobs: usize,
    pub(super) size: usize,
    pub(super) at_once: usize,
}

/// Result of one run of a workload.
#[derive(Clone, Copy, Default)]
pub(super) struct Figure {
    /// In the unit of the workload.
    pub(super) rate: f64,
    /// Processor seconds of all of the server's processes for one call.
    pub(super) cost: f64,
}

impl Workload {
    pub(super) const fn new(call: Call, blobs: usize, size: usize, at_once: usize) -> Self {
        Self {
            call,
            blobs,
            size,
            at_once,
        }
    }

    /// Makes the blobs for one run on each of any number of servers.
    pub(super) fn make_blobs(self) -> Vec<Blob> {
        let count = match self.call {
            Write | BatchUpdate => UPLOADED_BLOBS.min(UPLOADED_BYTES / self.size),
            _ => self.blobs,
        };
        (0..count).map(|_| Blob::unique(self.size)).collect()
    }

    /// Runs once, with blobs that the server does not have yet.
    pub(super) fn run(self, server: &Server, blobs: &[Blob]) -> Result<Figure> {
        on_one_thread(self.measure(server, blobs))
    }

    async fn measure(self, server: &Server, blobs: &[Blob]) -> Result<Figure> {
        let client = &Client::connect(&server.endpoint).await?;
        let first = &blobs[0];
        let mut most = usize::MAX;
        match self.call {
            Write | BatchUpdate => most = blobs.len() / self.blobs,
            Read => client.write(first.clone()).await?,
            BatchRead | FindMissing | Push | Fetch => client.batch_update(blobs).await?,
        }
        if let Fetch = self.call {
            client.push(0, first).await?;
        }
        let call = |number: usize| async move {
            match self.call {
                Write => client.write(blobs[number].clone()).await,
                Read => client.read(first).await,
                BatchUpdate => {
                    client
                        .batch_update(&blobs[number * self.blobs..][..self.blobs])
                        .await
                }
                BatchRead => client.batch_read(blobs).await,
                FindMissing => client.find_missing(blobs).await,
                Push => client.push(number, first).await,
                Fetch => client.fetch(0).await,
            }
        };
        // Nobody is to pay for what another server has left unwritten.
        rustix::fs::sync();
        let (before, began) = (processor_seconds(&server.pids)?, Instant::now());
        let numbers = (0..most).take_while(|_| began.elapsed() < MEASURED);
        let calls = stream::iter(numbers)
            .map(call)
            .buffer_unordered(self.at_once);
        let done = calls.try_collect::<Vec<()>>().await?.len();
        Ok(Figure {
            rate: self.rate(done, began.elapsed()),
            cost: (processor_seconds(&server.pids)? - before) / done as f64,
        })
    }

    /// The rate of so many calls, in the unit of the workload.
    pub(super) fn rate(self, calls: usize, took: Duration) -> f64 {
        (calls * self.unit().1) as f64 / took.as_secs_f64()
    }

    /// Name of the unit, and how many of it one call is.
    fn unit(self) -> (&'static str, usize) {
        match (self.size, self.blobs) {
            (MIB.., _) => ("MiB/s", self.size / MIB),
            (_, 1) => ("calls/s", 1),
            (_, blobs) => ("blobs/s", blobs),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            call,
            blobs,
            size,
            at_once,
        } = *self;
        match call {
            Write | Read if size >= MIB => write!(f, "{call:?} {} MiB", size / MIB),
            Write | Read => write!(f, "{call:?} {} KiB", size / KIB),
            BatchUpdate | BatchRead => write!(f, "{call:?} {blobs} × {} KiB", size / KIB),
            FindMissing => write!(f, "{call:?} of {blobs}"),
            Push | Fetch => write!(f, "{call:?}Blob"),
        }?;
        write!(f, ", concurrency {at_once}, {}", self.unit().0)
    }
}
