//! The workloads, one for each line of the comparison.

use std::{fmt, rc::Rc, time::Duration};

use self::Work::{
    BatchRead, BatchUpdate, Fetch, FindMissing, GetResult, Mixed, Push, Read, UpdateResult, Write,
};
use super::blobs::{Set, absent};
use crate::common::{KIB, MIB, blob::Blob, load::Schedule, requests::Request};

pub(super) const LARGE: Set = Set::new(1, 8, 64 * MIB);
const LARGE_PARALLEL: Set = Set::new(2, 8, 64 * MIB);
pub(super) const LARGE_FAR: Set = Set::new(3, 4, 64 * MIB);
pub(super) const MEDIUM: Set = Set::new(4, 512, MIB);
const SMALL: Set = Set::new(5, 4_000, 128 * KIB);
const TINY: Set = Set::new(6, 60_000, KIB);
const BATCHED: Set = Set::new(7, 20_000, 4 * KIB);
/// The blobs that action results and refs point to.
pub(super) const OUTPUTS: Set = Set::new(8, 256, KIB);
const MIXED_READS: Set = Set::new(9, 64, MIB);
const MIXED_WRITES: Set = Set::new(10, MIXED_REQUESTS / 20, MIB);
const MIXED_UPDATES: Set = Set::new(11, MIXED_REQUESTS / 10 * MIXED_BATCH, 4 * KIB);

const REAL_SMALL: Set = Set::real(12, 1_024, 128 * KIB);
const REAL_MEDIUM: Set = Set::real(13, 128, MIB);
const REAL_LARGE: Set = Set::real(14, 3, 64 * MIB);

const BATCH: usize = 100;
const MIXED_BATCH: usize = 20;
const MIXED_REQUESTS: usize = 10_000;
const FILES_PER_RESULT: usize = 2;

/// The maximum number of action results or refs that a line writes, and the number that it reads.
const KEYS_WRITTEN: usize = 60_000;
const KEYS_READ: usize = 1_000;

/// Time during which a line starts requests, unless it uploads a whole set.
const DURATION: Duration = Duration::from_millis(1_500);

/// Each write precedes the read of the same set, because the read would otherwise store the set.
pub(super) const LINES: [Line; 20] = [
    Line::near(Write(LARGE), 1),
    Line::near(Read(LARGE), 1),
    Line::near(Write(LARGE_PARALLEL), 4),
    Line::near(Read(LARGE_PARALLEL), 4),
    Line::near(Write(MEDIUM), 8),
    Line::near(Read(MEDIUM), 8),
    Line::near(Write(SMALL), 32),
    Line::near(Read(SMALL), 32),
    Line::near(Write(TINY), 32),
    Line::near(BatchUpdate, 8),
    Line::near(BatchRead, 8),
    Line::near(FindMissing(1), 16),
    Line::near(FindMissing(200), 8),
    Line::near(UpdateResult, 16),
    Line::near(GetResult, 16),
    Line::near(Push, 16),
    Line::near(Fetch, 16),
    Line::near(Mixed, 16),
    Line::far(Write(LARGE_FAR)),
    Line::far(Read(LARGE_FAR)),
];

/// A very large lookup, which only `--baseline` measures.
pub(super) const LARGE_LOOKUP: Line = Line::near(FindMissing(10_000), 8);

/// Transfers of compressible data, which `--baseline` measures if it is given `--tree`.
pub(super) const REAL_LINES: [Line; 6] = [
    Line::near(Write(REAL_SMALL), 16),
    Line::near(Write(REAL_MEDIUM), 16),
    Line::near(Write(REAL_LARGE), 1),
    Line::near(Read(REAL_SMALL), 4),
    Line::near(Read(REAL_MEDIUM), 4),
    Line::near(Read(REAL_LARGE), 4),
];

#[derive(Clone, Copy)]
pub(super) enum Work {
    Write(Set),
    Read(Set),
    BatchUpdate,
    BatchRead,
    /// A lookup of this many digests.
    FindMissing(usize),
    UpdateResult,
    GetResult,
    Push,
    Fetch,
    Mixed,
}

#[derive(Clone, Copy)]
pub(super) struct Line {
    pub(super) work: Work,
    pub(super) concurrency: usize,
    /// Whether the client is 25 ms away.
    pub(super) is_far: bool,
}

/// Everything that one run of a line sends.
pub(super) struct Plan {
    /// Blobs that must be stored before the run.
    pub(super) stored: Vec<Rc<[Blob]>>,
    /// Requests before the timed section.
    pub(super) setup: Vec<Request>,
    pub(super) timed: Vec<Request>,
    pub(super) schedule: Schedule,
}

impl Line {
    pub(super) const fn near(work: Work, concurrency: usize) -> Self {
        Self {
            work,
            concurrency,
            is_far: false,
        }
    }

    const fn far(work: Work) -> Self {
        Self {
            is_far: true,
            ..Self::near(work, 1)
        }
    }

    pub(super) fn uses_refs(self) -> bool {
        matches!(self.work, Push | Fetch)
    }

    /// Returns the MiB per request, if the line is reported in MiB/s.
    pub(super) fn mebibytes(self) -> Option<usize> {
        match self.work {
            Write(set) | Read(set) if set.size >= MIB => Some(set.size / MIB),
            _ => None,
        }
    }

    /// Returns the number of connections. Each large transfer has its own; other requests share
    /// two.
    pub(super) fn connections(self) -> usize {
        match self.mebibytes() {
            Some(2..) => self.concurrency,
            _ => self.concurrency.min(2),
        }
    }

    pub(super) fn plan(self) -> Plan {
        let (stored, timed): (Vec<Set>, Vec<Request>) = match self.work {
            Write(set) => (vec![], set.blobs().iter().map(Request::write).collect()),
            Read(set) => (vec![set], scatter(set.blobs().iter().map(read))),
            BatchUpdate => {
                let blobs = BATCHED.blobs();
                let updates = blobs.chunks(BATCH).map(Request::batch_update);
                (vec![], updates.collect())
            }
            BatchRead => (vec![BATCHED], batch_reads(BATCH)),
            FindMissing(digests) => (vec![BATCHED], lookups(digests)),
            UpdateResult => (vec![OUTPUTS], results("written", KEYS_WRITTEN)),
            GetResult => {
                let get = |key| Request::get_result(absent("read", key), FILES_PER_RESULT);
                (vec![OUTPUTS], scatter((0..KEYS_READ).map(get)))
            }
            Push => (vec![OUTPUTS], pushes("written", KEYS_WRITTEN)),
            Fetch => {
                let fetch = |key| Request::fetch(uri("read", key));
                (vec![OUTPUTS], scatter((0..KEYS_READ).map(fetch)))
            }
            Mixed => (vec![BATCHED, MIXED_READS], mixed()),
        };
        Plan {
            stored: stored.into_iter().map(Set::blobs).collect(),
            setup: match self.work {
                GetResult => results("read", KEYS_READ),
                Fetch => pushes("read", KEYS_READ),
                _ => Vec::new(),
            },
            timed,
            schedule: Schedule {
                // Only requests that change nothing can be repeated.
                repeats: matches!(
                    self.work,
                    Read(_) | BatchRead | FindMissing(_) | GetResult | Fetch
                ),
                duration: match self.work {
                    Write(set) if set != TINY => None,
                    BatchUpdate => None,
                    _ => Some(DURATION),
                },
            },
        }
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = |set: Set| match set.size {
            MIB.. => format!("{} MiB", set.size / MIB),
            _ => format!("{} KiB", set.size / KIB),
        };
        if self.is_far {
            write!(f, "25 ms away: ")?;
        }
        match self.work {
            Write(set) if set.is_real => write!(f, "Write {} of real data", size(set)),
            Read(set) if set.is_real => write!(f, "Read {} of real data", size(set)),
            Write(set) => write!(f, "Write {}", size(set)),
            Read(set) => write!(f, "Read {}", size(set)),
            BatchUpdate => write!(f, "BatchUpdate {BATCH} × {}", size(BATCHED)),
            BatchRead => write!(f, "BatchRead {BATCH} × {}", size(BATCHED)),
            FindMissing(digests) => write!(f, "FindMissing of {digests}"),
            UpdateResult => write!(f, "UpdateActionResult"),
            GetResult => write!(f, "GetActionResult"),
            Push => write!(f, "PushBlob"),
            Fetch => write!(f, "FetchBlob"),
            Mixed => write!(f, "Mixed"),
        }?;
        write!(f, ", concurrency {}", self.concurrency)
    }
}

/// Reorders requests, so that reads do not follow the order on disk.
fn scatter(requests: impl Iterator<Item = Request>) -> Vec<Request> {
    const PRIME: usize = 7_919;
    let requests: Vec<_> = requests.collect();
    let pick = |number: usize| requests[number * PRIME % requests.len()].clone();
    (0..requests.len()).map(pick).collect()
}

fn read(blob: &Blob) -> Request {
    Request::read(blob.digest)
}

fn batch_reads(batch: usize) -> Vec<Request> {
    scatter(BATCHED.blobs().chunks(batch).map(Request::batch_read))
}

/// Returns lookups in which every tenth digest is missing.
fn lookups(per_request: usize) -> Vec<Request> {
    let blobs = BATCHED.blobs();
    let is_missing = |number: &usize| number.is_multiple_of(10);
    scatter((0..blobs.len()).step_by(per_request).map(|first| {
        let numbers = first..first + per_request;
        let digests = numbers.clone().map(|number| {
            if is_missing(&number) {
                absent("blob", number)
            } else {
                blobs[number].digest
            }
        });
        let digests = Vec::from_iter(digests);
        Request::find_missing(&digests, numbers.filter(is_missing).count())
    }))
}

fn results(name: &str, count: usize) -> Vec<Request> {
    let blobs = OUTPUTS.blobs();
    let outputs = (0..count).zip(blobs.chunks(FILES_PER_RESULT).cycle());
    let update = |(key, files)| Request::update_result(absent(name, key), files);
    outputs.map(update).collect()
}

fn pushes(name: &str, count: usize) -> Vec<Request> {
    let blobs = OUTPUTS.blobs();
    let push = |key: usize| Request::push(uri(name, key), &blobs[key % blobs.len()]);
    (0..count).map(push).collect()
}

fn uri(name: &str, key: usize) -> String {
    format!("urn:bench:{name}:{key}")
}

/// Returns a mix in which every 20 requests are 12 lookups, 4 batch reads, 2 batch updates, 1 read
/// and 1 write.
fn mixed() -> Vec<Request> {
    let reads = MIXED_READS.blobs();
    let writes = MIXED_WRITES.blobs();
    let updates = MIXED_UPDATES.blobs();
    let mut lookups = lookups(200).into_iter().cycle();
    let mut batch_reads = batch_reads(MIXED_BATCH).into_iter().cycle();
    let mut updates = updates.chunks(MIXED_BATCH).map(Request::batch_update);
    let mut reads = reads.iter().map(read).cycle();
    let mut writes = writes.iter().map(Request::write);
    let requests = (0..MIXED_REQUESTS).map_while(|number| match number % 20 {
        1 | 6 | 11 | 16 => batch_reads.next(),
        3 | 13 => updates.next(),
        8 => reads.next(),
        18 => writes.next(),
        _ => lookups.next(),
    });
    requests.collect()
}
