//! Releases: pins that have a name or an owner, each stored once
//! (docs/design/retention.md#release-records).
//!
//! ```text
//!   ReleaseName("4.2", "token:ci") ─► {7}       Release(7): name, owner, note, end, number of refs
//!   Ref base/gcc ─► {1..=7}                     Ref app ─► {7}
//! ```
//!
//! A ref stores the numbers of its releases as a compressed set, so its size hardly depends on how
//! many releases share it. The note and expiry time of a numbered release never change. Refs that
//! are pinned again with a different note or expiry move to a new number, and a release without
//! refs is deleted.

mod reader;
mod restore;
mod set;
mod store;

use serde::{Deserialize, Serialize};

pub use self::{
    reader::ReleaseReader,
    restore::{MAX_BATCH_PINS, MAX_BATCH_REFS, PinBatch},
    set::ReleaseSet,
};
use crate::{Pin, PinId};

/// Maximum number of releases in a cluster. A century of nightly releases is 36,500.
pub const MAX_RELEASES: u64 = 50_000;

/// The share of `MAX_RELEASES` that clients may use, so that operators can always add pins.
pub(crate) const MAX_CLIENT_RELEASES: u64 = 40_000;

/// A pin that any number of refs share.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Release {
    pub id: PinId,
    pub pin: Pin,
    /// Number of refs in the release.
    pub refs: u64,
}

/// The number of releases, and the last release number that was assigned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseTotals {
    pub count: u64,
    pub(crate) last_number: u64,
}

/// The releases that one ref belongs to. It also stores their earliest and latest expiry, so that a
/// push or fetch can tell from the ref alone whether it is pinned.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Memberships {
    #[serde(rename = "n")]
    numbers: ReleaseSet,
    #[serde(rename = "f")]
    first_end: u64,
    #[serde(rename = "l")]
    last_end: u64,
}

impl Memberships {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    #[must_use]
    pub fn numbers(&self) -> &ReleaseSet {
        &self.numbers
    }

    /// Returns the latest [`Pin::end`] of the releases, if there are any.
    #[must_use]
    pub fn last_end(&self) -> Option<u64> {
        (!self.is_empty()).then_some(self.last_end)
    }

    /// Adds releases, given as pairs of release number and expiry time.
    pub(crate) fn add_all(&mut self, releases: impl IntoIterator<Item = (u64, u64)>) {
        let mut numbers = Vec::new();
        for (number, end) in releases {
            if self.is_empty() {
                self.add(number, end)
            } else {
                numbers.push(number)
            }
            self.first_end = self.first_end.min(end);
            self.last_end = self.last_end.max(end);
        }
        self.numbers.insert_all(&numbers);
    }

    fn add(&mut self, number: u64, end: u64) {
        self.first_end = if self.is_empty() {
            end
        } else {
            self.first_end.min(end)
        };
        self.last_end = self.last_end.max(end);
        self.numbers.insert(number);
    }
}
