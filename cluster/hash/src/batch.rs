//! Parallel hashing of several messages. Each message occupies one lane, and the next message takes
//! over the lane when it finishes.

use std::{array, cmp::Reverse};

use sha2::block_api::compress256;

use crate::{
    BLOCK_BYTES, Backend, Block, INITIAL_STATE, Sha256, State, Tail, backend::BatchHasher, hash_of,
    lanes::Lanes,
};

/// A batch of messages that are hashed in parallel.
pub struct Batch<'a> {
    backend: Backend,
    jobs: Vec<Job<'a>>,
}

/// A message and the progress of its hash computation.
struct Job<'a> {
    message: &'a [u8],
    tail: Tail,
    state: State,
    /// Number of blocks that have been hashed into `state`.
    done: usize,
    /// The final hash, if it was computed by the single-message implementation.
    hash: Option<[u8; 32]>,
}

impl<'a> Batch<'a> {
    #[must_use]
    pub fn new(messages: &[&'a [u8]]) -> Self {
        Self::with(Backend::selected(), messages)
    }

    #[must_use]
    pub fn with(backend: Backend, messages: &[&'a [u8]]) -> Self {
        let jobs = messages.iter().copied().map(Job::new).collect();
        Self { backend, jobs }
    }

    /// Finishes the batch, and returns the hash of each message in order.
    #[must_use]
    pub fn finish(mut self) -> Vec<[u8; 32]> {
        let mut open: Vec<_> = self
            .jobs
            .iter_mut()
            .filter(|job| job.blocks_left() > 0)
            .collect();
        // Hash the shortest messages last, so that all lanes finish at about the same time.
        open.sort_by_key(|job| Reverse(job.blocks_left()));
        match self.backend.many {
            BatchHasher::OneByOne => open.iter_mut().for_each(|job| job.run_alone(self.backend)),
            BatchHasher::ShaNi(lanes) => run(lanes, self.backend, &mut open),
            BatchHasher::Avx2(lanes) => run(lanes, self.backend, &mut open),
        }
        let hash = |job: &Job<'_>| job.hash.unwrap_or_else(|| hash_of(&job.state));
        self.jobs.iter().map(hash).collect()
    }

    /// Hashes `blocks` into the `state` of an unrelated message, and advances this batch in the
    /// second SHA-NI lane at the same time. AVX2 lanes are not used for this, because they would
    /// slow down the unrelated message.
    pub(crate) fn hash_alongside(&mut self, state: &mut State, mut blocks: &[Block]) {
        if let BatchHasher::ShaNi(lanes) = self.backend.many {
            for job in &mut self.jobs {
                while let count @ 1.. = blocks.len().min(job.next_blocks().len()) {
                    let mut states = [*state, job.state];
                    lanes.compress(&mut states, [blocks, job.next_blocks()], count);
                    [*state, job.state] = states;
                    job.done += count;
                    blocks = &blocks[count..];
                }
            }
        }
        compress256(state, blocks);
    }
}

/// Runs `jobs` to completion. They must be sorted by descending length.
fn run<const N: usize, L: Lanes<N>>(lanes: L, backend: Backend, mut jobs: &mut [&mut Job<'_>]) {
    // A message that is much longer than the others would leave their lanes idle.
    let mut total: usize = jobs.iter().map(|job| job.blocks_left()).sum();
    while jobs
        .first()
        .is_some_and(|job| job.blocks_left() * L::SLOWDOWN >= total)
        && let Some(longest) = jobs.split_off_first_mut()
    {
        total -= longest.blocks_left();
        longest.run_alone(backend);
    }
    let mut waiting = jobs.iter_mut();
    let mut active = Vec::with_capacity(N);
    loop {
        active.extend(waiting.by_ref().take(N - active.len()));
        if active.len() < 2 {
            return active.iter_mut().for_each(|job| job.run_alone(backend));
        }
        // Idle lanes repeat the work of others.
        let jobs: [&Job<'_>; N] = array::from_fn(|lane| &**active[lane % active.len()]);
        let mut states = jobs.map(|job| job.state);
        let blocks = jobs.map(Job::next_blocks);
        let count = blocks.iter().map(|block| block.len()).min().unwrap_or(0);
        lanes.compress(&mut states, blocks, count);
        for (job, state) in active.iter_mut().zip(states) {
            (job.state, job.done) = (state, job.done + count);
        }
        active.retain(|job| job.blocks_left() > 0);
    }
}

impl<'a> Job<'a> {
    fn new(message: &'a [u8]) -> Self {
        let (_, rest) = message.as_chunks::<BLOCK_BYTES>();
        Self {
            message,
            tail: Tail::new(rest, message.len() as u64),
            state: INITIAL_STATE,
            done: 0,
            hash: None,
        }
    }

    /// Returns the number of blocks that remain to be hashed.
    fn blocks_left(&self) -> usize {
        self.message.len() / BLOCK_BYTES + self.tail.count - self.done
    }

    /// Returns the next run of unhashed blocks that is contiguous in memory.
    fn next_blocks(&self) -> &[Block] {
        let (body, _) = self.message.as_chunks();
        match self.done.checked_sub(body.len()) {
            None => &body[self.done..],
            Some(of_tail) => &self.tail.blocks()[of_tail..],
        }
    }

    fn run_alone(&mut self, backend: Backend) {
        if self.done == 0 {
            self.hash = Some(Sha256::digest(backend, self.message));
            return;
        }
        while let blocks @ [_, ..] = self.next_blocks() {
            let mut state = self.state;
            compress256(&mut state, blocks);
            (self.state, self.done) = (state, self.done + blocks.len());
        }
    }
}
