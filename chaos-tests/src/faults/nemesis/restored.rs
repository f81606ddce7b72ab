//! Faults `restored…`: all volumes come back from snapshots that were taken at different times.

use std::{fs, thread, time::Duration};

use anyhow::{Result, ensure};
use rand::{SeedableRng, rngs::SmallRng};

use super::{Fault, rejection::OLDER_COPY, target::shuffled};
use crate::harness::fleet::Fleet;

/// Idle time before the last snapshot, so that its node can flush the applied state to disk.
const IDLE: Duration = Duration::from_millis(1_500);

/// The order in which the restored nodes start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StartOrder {
    /// The order of the snapshots, so the most up-to-date node misses the first election.
    NewestLast,
    /// A random order.
    Any,
}

/// Snapshots the volumes one at a time, with changes in between, and restores them. A majority
/// starts and commits different changes at the same log positions, and then the other nodes start.
/// Changes after the first snapshot may be lost. Healed by replacing the nodes that exit as
/// outdated.
pub(super) struct Restored {
    rng: SmallRng,
    order: StartOrder,
    victims: Vec<usize>,
}

impl Restored {
    pub(super) fn new(seed: u64, order: StartOrder) -> Restored {
        Restored {
            rng: SmallRng::seed_from_u64(seed),
            order,
            victims: Vec::new(),
        }
    }
}

impl Fault for Restored {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let voters = fleet.voters()?;
        let mut order = shuffled(fleet.members(), &mut self.rng);
        if let [only] = voters[..]
            && self.order == StartOrder::NewestLast
        {
            order.sort_by_key(|number| *number != only);
        }
        let dir = fleet.testbed()?.dir().to_owned();
        let file = |number: usize| dir.join(format!("snapshot-{number}"));
        for (position, &number) in order.iter().enumerate() {
            if position > 0 {
                fleet.change_state(number)?;
            }
            if position + 1 == order.len() {
                thread::sleep(IDLE);
            }
            fleet.snapshot_volume(number, &file(number))?;
        }
        fleet.kill_all(&order)?;
        for &number in &order {
            fleet.restore_volume(number, &file(number))?;
            fs::remove_file(file(number))?;
        }
        if self.order == StartOrder::Any {
            order = shuffled(order, &mut self.rng);
        }
        let mut started_voters = 0;
        let (first, late): (Vec<_>, Vec<_>) = order.iter().partition(|number| {
            let is_needed = 2 * started_voters <= voters.len();
            started_voters += usize::from(voters.contains(number));
            is_needed
        });
        for &number in &first {
            fleet.start_node(number)?;
        }
        for _ in &order {
            // The last node in `first` is a voter.
            fleet.change_state(first[first.len() - 1])?;
        }
        for &number in &late {
            fleet.start_node(number)?;
        }
        // List first the nodes with the most to lose.
        self.victims = order.into_iter().rev().collect();
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        for number in self.victims.drain(..) {
            if let Some(exit) = fleet.exit(number)? {
                ensure!(exit.is_failure_with(OLDER_COPY), "{exit}");
                fleet.replace(number)?;
            }
        }
        Ok(())
    }
}
