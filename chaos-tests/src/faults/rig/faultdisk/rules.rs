//! The fault rules of a disk: failures and delays. This module only decides, and never sleeps.

use std::{ops::Range, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};

/// Kind of access to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    Read,
    Write,
    /// A sync has no offset, so it matches a sync failure with any range.
    Sync,
}

/// A rule that fails matching accesses with EIO.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub access: Access,
    /// A byte range of the disk. An access that overlaps it fails.
    pub range: Range<u64>,
    /// Number of accesses to fail, or `None` for no limit.
    pub times: Option<u32>,
}

impl Failure {
    /// Returns a failure that covers the whole disk.
    #[must_use]
    pub fn everywhere(access: Access, times: Option<u32>) -> Failure {
        Failure {
            access,
            range: 0..u64::MAX,
            times,
        }
    }
}

/// Added delays of a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slow {
    /// Range of the random delay of each sync, in milliseconds.
    pub sync_ms: Range<u64>,
    /// Range of the random delay of each read and write, in milliseconds.
    pub access_ms: Range<u64>,
    /// Seed of the delays.
    pub seed: u64,
}

/// Active rules, and counts of failed accesses.
#[derive(Debug)]
pub(super) struct Rules {
    failures: Vec<Failure>,
    slow: Slow,
    rng: SmallRng,
    rejected: u64,
}

impl Default for Rules {
    fn default() -> Rules {
        Rules {
            failures: Vec::new(),
            slow: Slow::default(),
            rng: SmallRng::seed_from_u64(0),
            rejected: 0,
        }
    }
}

impl Rules {
    /// Adds a failure.
    pub(super) fn fail(&mut self, failure: Failure) {
        self.failures.push(failure);
    }

    /// Replaces the delays.
    pub(super) fn slow(&mut self, slow: Slow) {
        self.rng = SmallRng::seed_from_u64(slow.seed);
        self.slow = slow;
    }

    /// Removes all failures and delays.
    pub(super) fn lift(&mut self) {
        self.failures.clear();
        self.slow = Slow::default();
    }

    /// Returns the number of accesses that have failed so far.
    pub(super) fn rejected_accesses(&self) -> u64 {
        self.rejected
    }

    /// Returns `true` if an access must fail, and counts the failure.
    pub(super) fn should_fail(&mut self, access: Access, offset: u64, length: u64) -> bool {
        let applies = |failure: &&mut Failure| {
            let Range { start, end } = failure.range;
            let overlaps = access == Access::Sync || offset < end && start < offset + length;
            failure.access == access && failure.times != Some(0) && overlaps
        };
        let Some(matched) = self.failures.iter_mut().find(applies) else {
            return false;
        };
        matched.times = matched.times.map(|times| times - 1);
        self.rejected += 1;
        true
    }

    /// Returns a random delay for an access.
    pub(super) fn delay(&mut self, access: Access) -> Duration {
        let range = match access {
            Access::Sync => &self.slow.sync_ms,
            Access::Read | Access::Write => &self.slow.access_ms,
        };
        let drawn = if range.is_empty() {
            0
        } else {
            self.rng.random_range(range.clone())
        };
        Duration::from_millis(drawn)
    }
}
