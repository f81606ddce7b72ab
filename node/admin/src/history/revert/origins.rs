//! Finds the values that a writer was the first to push, in any instance.
//!
//! A ref records only who introduced its value in its own instance. But runners carry artifacts
//! between instances, and they do so in both directions: a sound runner spreads a bad artifact, and
//! a faulty runner spreads good ones. Only the values that began with the writer may be blocked
//! everywhere.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use weir_core::Error;
use weir_metadata::{
    Ref, RefKey, blocks,
    consensus::Consensus,
    history::{
        Event,
        reader::{Cursor, HistoryReader},
    },
    push::MAX_BLOCKS,
};

use super::Search;
use super::plan::{REVERTED, Writer};
use crate::refs::PAGE_REFS;

/// The values that began with a writer. It holds at most [`MAX_BLOCKS`], since no more could be
/// blocked.
#[derive(Default)]
pub(super) struct Origins {
    /// The first push of each value, by the hash of its name and target.
    pushes: HashMap<u64, FirstPush>,
    /// The distinct identities in `pushes`, which can be long.
    identities: HashSet<Arc<str>>,
    /// The hasher is seeded randomly, so that a writer cannot choose values that collide.
    hasher: RandomState,
}

struct FirstPush {
    by: Arc<str>,
    at: (u64, u64),
}

impl Origins {
    /// Reads the history and all refs twice: for the writer's values, and then for earlier pushes of
    /// those.
    pub(super) async fn find(
        consensus: &dyn Consensus,
        writer: &Writer,
        Search { searched, expected }: &Search,
    ) -> Result<Self, Error> {
        let mut origins = Self::default();
        visit_values(consensus, searched, |key, value, was_reverted| {
            if was_reverted && !blocks::is_blocked(consensus, key, value.value.digest)? {
                // An operator has lifted the block, so others may push this value again.
                origins.pushes.remove(&origins.hash(key, value));
            } else if writer.introduced(value) {
                origins.add(key, value);
            }
            Ok(())
        })
        .await?;
        // The revert itself makes the last scan.
        let scans = if origins.pushes.is_empty() { 2 } else { 3 };
        expected.store(scans * searched.load(Relaxed), Relaxed);
        if !origins.pushes.is_empty() {
            visit_values(consensus, searched, |key, value, _| {
                let hash = origins.hash(key, value);
                let is_earlier = |first: &FirstPush| value.first_pushed() < first.at;
                if origins.pushes.get(&hash).is_some_and(is_earlier) {
                    origins.pushes.remove(&hash);
                }
                Ok(())
            })
            .await?;
        }
        Ok(origins)
    }

    /// Returns the identity with which the writer first pushed this value, if it began with them.
    pub(super) fn pusher(&self, key: &RefKey, value: &Ref) -> Option<&str> {
        let first = self.pushes.get(&self.hash(key, value));
        first.map(|first| &*first.by)
    }

    fn add(&mut self, key: &RefKey, value: &Ref) {
        let hash = self.hash(key, value);
        let at = value.first_pushed();
        let is_first = match self.pushes.get(&hash) {
            Some(known) => at < known.at,
            None => (self.pushes.len() as u64) < MAX_BLOCKS,
        };
        if is_first {
            let (by, _) = value.origin();
            let by = self
                .identities
                .get(by)
                .cloned()
                .unwrap_or_else(|| by.into());
            self.identities.insert(Arc::clone(&by));
            self.pushes.insert(hash, FirstPush { by, at });
        }
    }

    fn hash(&self, key: &RefKey, value: &Ref) -> u64 {
        let target = value.value.digest.hash;
        (self.hasher).hash_one((key.kind, &key.uri, &key.qualifiers, target))
    }
}

/// Calls `visit` with each former value in the history, oldest first, and then with each ref. Its
/// last argument is `true` if a revert has replaced or removed the value.
async fn visit_values(
    consensus: &dyn Consensus,
    searched: &AtomicU64,
    mut visit: impl FnMut(&RefKey, &Ref, bool) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut history = HistoryReader::new(consensus, Cursor::default())?;
    while let Some((_, entry)) = history.next().await? {
        if let Event::Ref {
            key,
            old: Some(old),
            why,
            ..
        } = &entry.event
        {
            visit(key, old, why.starts_with(REVERTED))?;
        }
    }
    let mut after = None;
    loop {
        let page = consensus.applied_refs(after.as_ref(), PAGE_REFS).await?;
        searched.fetch_add(page.len() as u64, Relaxed);
        for (key, found) in &page {
            visit(key, found, false)?;
        }
        let Some((last, _)) = page.into_iter().next_back() else {
            return Ok(());
        };
        after = Some(last);
    }
}
