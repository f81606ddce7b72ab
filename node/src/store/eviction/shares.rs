//! Shares: isolated instances that take more than theirs give first.
//!
//! Each isolated instance has a namespace of its own, so its bytes can be told from those of
//! others. One that is over its share of a full store loses what it used least recently, before
//! anything of others goes; and its uploads take the place of its own blobs alone, or are
//! refused. Shares are soft: while there is space, everybody has more.
//!
//! Candidates for eviction are found by a scan of the index, since nobody needs that order
//! otherwise. They are remembered, and a scan takes a twentieth of the time at most.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use weir_cluster::Error;

use super::{evict_file, evict_segment, policy::CandidateId};
use crate::store::{
    core::Core,
    files,
    index::{
        prefix_of,
        retention::{AtomicRetention, Retention},
    },
    maintenance::Room,
    segments::record::record_len,
};

/// Rest after a look at all blobs, for each unit of time that it took.
const TRANQUILITY: u32 = 19;
const LEAST_REST: Duration = Duration::from_secs(1);

/// Parts of a segment that have to be over a share for the copying of the rest to be worth it: a
/// quarter or, if no segment has so much, a 32nd.
const YIELDS: [u64; 2] = [4, 32];

/// The shares of isolated instances, by the namespaces of their blobs.
#[derive(Default)]
pub(crate) struct Shares {
    /// Percent of the bytes up to the high-water mark. A blocking lock: held to read it.
    percent: RwLock<HashMap<u32, u8>>,
    /// A blocking mutex: held during an eviction.
    found: Mutex<Found>,
}

/// Candidates of instances over their share, the last to go first.
#[derive(Default)]
struct Found {
    candidates: Vec<(u32, CandidateId)>,
    again_at: Option<Instant>,
}

impl Shares {
    pub(crate) fn set(&self, percent: HashMap<u32, u8>) {
        *self.percent.write() = percent;
    }
}

impl Core {
    /// Namespaces that take more than their share.
    fn over_share(&self) -> HashSet<u32> {
        let high_water = self.volume.high_water();
        let percent = self.shares.percent.read();
        let over = percent.iter().filter(|(namespace, percent)| {
            let share = high_water / 100 * u64::from(**percent);
            self.index.counts().bytes_of(**namespace) > share
        });
        over.map(|(namespace, _)| *namespace).collect()
    }

    /// `true` for a blob of an instance that is over its share, which would be evicted again.
    pub(crate) fn is_over_share(&self, namespace: u32) -> bool {
        namespace > 0
            && self.volume.used() > self.volume.high_water() / 8 * 7
            && self.over_share().contains(&namespace)
    }

    /// Has an instance that is over its share make room for its upload itself, if the store is
    /// full. Fails if all that it has is kept or in use.
    pub(crate) async fn admit_to_share(&self, namespace: u32, bytes: u64) -> Result<(), Error> {
        let would_use = self.volume.used().saturating_add(bytes);
        if namespace == 0
            || would_use <= self.volume.high_water()
            || !self.over_share().contains(&namespace)
        {
            return Ok(());
        }
        let freed = self.maintenance.free_space(bytes, Room::OfShares);
        self.volume.unless_stalled(freed).await
    }

    /// Looks for what may go of these namespaces.
    fn find_over_share(&self, over: &HashSet<u32>) -> Vec<(u32, CandidateId)> {
        let mut segments: HashMap<u32, (u64, u32)> = HashMap::new();
        let mut found = Vec::new();
        let moment = self.index.moment(self.clock.now());
        let may_go = |namespace: u32, retention: Retention| {
            over.contains(&namespace) && !retention.is_protected(moment)
        };
        self.index.each_shard(|shard| {
            for entry in shard.small.iter() {
                let retention = entry.retention.load();
                if may_go(entry.namespace, retention) {
                    let (bytes, last_use) = segments.entry(entry.location.segment).or_default();
                    *bytes += record_len(entry.size());
                    *last_use = retention.last_use().max(*last_use);
                }
            }
            for entry in &shard.large {
                let (digest, retention) = (&entry.digest, entry.retention.load());
                if may_go(digest.space.namespace, retention) {
                    let id = CandidateId::File(prefix_of(&digest.hash), digest.space.namespace);
                    found.push((retention.last_use(), id));
                }
            }
        });
        let mut worthwhile = YIELDS.into_iter().map(|part| {
            let least = self.config.segment_bytes / part;
            let segments = segments.iter().filter(|(_, (bytes, _))| *bytes >= least);
            let ranked = segments.map(|(number, (_, used))| (*used, CandidateId::Segment(*number)));
            ranked.collect::<Vec<_>>()
        });
        found.extend(worthwhile.find(|it| !it.is_empty()).unwrap_or_default());
        found.sort_unstable_by(|one, other| other.cmp(one));
        found
    }
}

/// Frees so many bytes of instances that are over their share, or as many as possible.
/// Returns `true` if they have given enough: so many, or all that was over.
pub(super) fn evict(core: &Arc<Core>, want: u64) -> Result<bool, Error> {
    if core.shares.percent.read().is_empty() {
        return Ok(true);
    }
    let before = core.volume.used();
    let mut found = core.shares.found.lock();
    while before.saturating_sub(core.volume.used()) < want {
        let over = core.over_share();
        if over.is_empty() {
            return Ok(true);
        }
        let Some((_, id)) = found.candidates.pop() else {
            let begun = Instant::now();
            if found.again_at.is_some_and(|again_at| begun < again_at) {
                return Ok(false);
            }
            found.candidates = core.find_over_share(&over);
            let rest = (begun.elapsed() * TRANQUILITY).max(LEAST_REST);
            found.again_at = Some(Instant::now() + rest);
            continue;
        };
        let now = core.clock.now();
        let goes = |namespace: u32, retention: &AtomicRetention| {
            // Its lease may have been renewed since, and the moment with it.
            let moment = core.index.moment(core.clock.now());
            over.contains(&namespace) && !retention.load().is_protected(moment)
        };
        match id {
            CandidateId::Segment(number) => {
                // The active one is none of the candidates.
                if core.segments.get(number).is_some_and(|it| !it.is_active()) {
                    evict_segment(core, number, now, &goes)?;
                }
            }
            CandidateId::File(prefix, namespace) => {
                if let Some((digest, _)) = core.index.file(&prefix, namespace)
                    && files::file_len(digest.size).is_some()
                {
                    evict_file(core, &digest, now, &goes)?;
                }
            }
        }
    }
    Ok(true)
}
