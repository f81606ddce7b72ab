//! Faults `damage-…`: Raft files or the applied state are corrupted while a node is stopped.

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde_json::json;

use super::{Fault, Target};
use crate::{faults::rig::Volume, harness::fleet::Fleet};

/// Timeout for the damaged node to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a node must serve before it counts as recovered. It may detect missing data only after
/// it has started, and exit then.
const STABLE_PERIOD: Duration = Duration::from_secs(3);

/// How long to wait for the node to write a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(20);

/// Distance between the inverted bytes in the applied state.
const STATE_STEP: usize = 61;

/// Pause between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Part of a data directory that is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// Raft votes and entries. A byte in the middle of the written data is inverted.
    Journal,
    /// The end of the Raft log. Garbage is written after its last non-zero byte, as by a torn write.
    /// If the last record ends in zeros, that loses acknowledged data, which the node must detect.
    Tail,
    /// The newest snapshot. Nothing is damaged if no snapshot appears in time.
    Snapshot,
    /// The applied state, which can be rebuilt.
    State,
}

impl Part {
    fn dir(self) -> &'static Path {
        Path::new(match self {
            Part::Journal | Part::Tail => "data/raft/log",
            Part::Snapshot => "data/raft/snapshots",
            Part::State => "data/state",
        })
    }
}

/// Kills a node, and restarts it with a damaged file. The node may serve if that loses nothing, or
/// else exit with the reason. A node that does not serve is replaced during healing.
pub(super) struct Damage {
    rng: SmallRng,
    part: Part,
    victim: Option<usize>,
    /// Number of accepted starts of the victim before the damage.
    starts: usize,
}

impl Damage {
    pub(super) fn new(seed: u64, part: Part) -> Damage {
        Damage {
            rng: SmallRng::seed_from_u64(seed),
            part,
            victim: None,
            starts: 0,
        }
    }

    /// Waits for a snapshot, if that is the part to damage.
    fn wait_for_snapshot(&self, volume: &Volume) -> Result<()> {
        if self.part != Part::Snapshot {
            return Ok(());
        }
        let dir = volume.outside().join(self.part.dir());
        let end = Instant::now() + SNAPSHOT_TIMEOUT;
        while Instant::now() < end {
            let entries = fs::read_dir(&dir)?.flatten();
            let mut paths = entries.map(|entry| entry.path());
            if paths.any(|path| path.extension().is_some_and(|end| end == "snapshot")) {
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn corrupt(&mut self, volume: &Volume) -> Result<Option<(PathBuf, u64)>> {
        let mut files = volume.files(self.part.dir())?;
        files.retain(|(path, length)| {
            let fits = match self.part {
                Part::Journal | Part::Tail => true,
                // Skip partial snapshots that the kill left behind, since the node never uses them.
                Part::Snapshot => path.extension().is_some_and(|end| end == "snapshot"),
                Part::State => path.file_name().is_some_and(|name| name == "db"),
            };
            *length > 0 && fits
        });
        let Some((path, _)) = files.last() else {
            return Ok(None);
        };
        // A file may be longer than the data that was written to it.
        let bytes = fs::read(volume.outside().join(path))?;
        let used = bytes.iter().rposition(|byte| *byte != 0);
        let used = used.map_or(0, |last| last as u64 + 1);
        if self.part == Part::Tail {
            let garbage = crate::harness::random::bytes(self.rng.random::<u64>(), 100);
            volume.overwrite(path, used, &garbage)?;
            return Ok(Some((path.clone(), used)));
        }
        if used < 2 {
            return Ok(None);
        }
        if self.part == Part::State {
            // If the start of the file were intact, sled might recover an earlier, valid state.
            let mut changed = bytes[..used as usize].to_vec();
            for byte in changed.iter_mut().step_by(STATE_STEP) {
                *byte = !*byte;
            }
            volume.overwrite(path, 0, &changed)?;
            return Ok(Some((path.clone(), 0)));
        }
        let half = used / 2;
        let offset = half / 2 + self.rng.random_range(0..half);
        volume.flip(path, offset, 1)?;
        Ok(Some((path.clone(), offset)))
    }
}

impl Fault for Damage {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Any.pick_one(fleet, &mut self.rng)?;
        self.victim = Some(victim);
        self.wait_for_snapshot(fleet.node(victim).volume()?)?;
        fleet.kill(victim);
        let corrupted = self.corrupt(fleet.node(victim).volume()?)?;
        let node = &fleet.node(victim).name;
        let detail = json!({"node": node, "part": format!("{:?}", self.part), "at": corrupted});
        fleet.events().enter("damage", detail);
        self.starts = fleet.node(victim).accepted_starts()?;
        fleet.start_node(victim)
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        let Some(victim) = self.victim.take() else {
            return Ok(());
        };
        let end = Instant::now() + START_TIMEOUT;
        let mut serving_since = None;
        let serves = loop {
            if fleet.has_ended(victim)? || Instant::now() > end {
                break false;
            }
            let is_serving =
                fleet.node(victim).accepted_starts()? > self.starts && fleet.serves(victim)?;
            if !is_serving {
                serving_since = None;
            } else if serving_since.get_or_insert_with(Instant::now).elapsed() > STABLE_PERIOD {
                break true;
            }
            thread::sleep(POLL_INTERVAL);
        };
        let node = &fleet.node(victim).name;
        let detail = json!({"node": node, "serves": serves});
        fleet.events().enter("damage taken", detail);
        if serves {
            return Ok(());
        }
        fleet.replace(victim)
    }
}
