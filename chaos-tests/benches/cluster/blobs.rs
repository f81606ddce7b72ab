//! Incompressible test data, generated and hashed before anything is timed.

use std::{cell::RefCell, collections::HashMap, rc::Rc};

use bytes::Bytes;
use weir_chaos_tests::{harness::random, workloads::load::content::Digest};

use crate::common::blob::Blob;

/// Random blobs of one size. Sets with different seeds share no content.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Set {
    seed: u64,
    pub(super) count: usize,
    pub(super) size: usize,
}

impl Set {
    pub(super) const fn new(seed: u64, count: usize, size: usize) -> Self {
        Self { seed, count, size }
    }

    /// Generates the blobs on first use, and keeps them for all deployments and rounds.
    pub(super) fn blobs(self) -> Rc<[Blob]> {
        thread_local! {
            static GENERATED: RefCell<HashMap<Set, Rc<[Blob]>>> = RefCell::default();
        }
        let generate = || {
            let all = Bytes::from(random::bytes(self.seed, self.count * self.size));
            let parts = all.chunks(self.size).map(|part| all.slice_ref(part));
            parts.map(Blob::new).collect()
        };
        GENERATED.with_borrow_mut(|sets| sets.entry(self).or_insert_with(generate).clone())
    }
}

/// A digest whose blob is never uploaded.
pub(super) fn absent(name: &str, number: usize) -> Digest {
    Digest::of(format!("{name} {number}").as_bytes())
}
