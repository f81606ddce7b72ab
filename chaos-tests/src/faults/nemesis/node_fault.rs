//! Table of the faults that do one thing to each victim, and another to heal it.

use anyhow::Result;
use rand::{Rng, SeedableRng, rngs::SmallRng};

use super::{Fault, Target, refusal::insist_refused};
use crate::{faults::rig::faultdisk::Slow, harness::fleet::Fleet};

/// Milliseconds that a slow disk takes for a flush.
const SLOW_SYNC_MS: std::ops::Range<u64> = 10..300;

/// Steps of wall clocks in seconds: ten minutes and a day, in either direction.
const CLOCK_STEPS: [i64; 4] = [-86_400, -600, 600, 86_400];

/// A row of the table: how a fault begins and ends at one node.
pub(super) struct Actions {
    /// Begins it at one victim; random choices are drawn from the last argument.
    inject: fn(&mut Fleet, usize, &mut SmallRng) -> Result<()>,
    /// Ends it there.
    heal: fn(&mut Fleet, usize) -> Result<()>,
}

/// `kill -9`; healed by a start on the same data.
pub(super) const KILL: Actions = Actions {
    inject: |fleet, victim, _| {
        fleet.kill(victim);
        Ok(())
    },
    heal: Fleet::revive,
};

/// SIGTERM; healed by a start.
pub(super) const STOP: Actions = Actions {
    inject: |fleet, victim, _| fleet.shut_down(victim),
    heal: Fleet::revive,
};

/// SIGSTOP, healed by SIGCONT; connections stay.
pub(super) const PAUSE: Actions = Actions {
    inject: |fleet, victim, _| fleet.pause(victim),
    heal: Fleet::resume,
};

/// A volume turns read-only with files open, as after an error of the disk;
/// healed by a new mount and a start.
pub(super) const READ_ONLY: Actions = Actions {
    inject: |fleet, victim, _| fleet.read_only(victim),
    heal: remount,
};

/// A volume is taken away under a running node, which must not begin anew on
/// the empty folder below; healed by a mount and a start.
pub(super) const VANISH: Actions = Actions {
    inject: |fleet, victim, _| fleet.vanish(victim),
    heal: remount,
};

/// The disk of a node is slow to flush; healed by lifting that, without a restart.
pub(super) const SLOW_DISK: Actions = Actions {
    inject: |fleet, victim, rng| {
        let slow = Slow {
            sync_ms: SLOW_SYNC_MS,
            access_ms: 0..0,
            seed: rng.random(),
        };
        fleet.slow_disk(victim, slow)
    },
    heal: Fleet::lift_disk,
};

/// A wall clock steps; healed by a step back.
pub(super) const CLOCK: Actions = Actions {
    inject: |fleet, victim, rng| {
        fleet.step_clock(victim, CLOCK_STEPS[rng.random_range(0..CLOCK_STEPS.len())])
    },
    heal: |fleet, victim| fleet.step_clock(victim, 0),
};

/// The disk is lost; healed by a new one under the same name, which takes the
/// place of the old node.
pub(super) const REPLACE: Actions = Actions {
    inject: |fleet, victim, _| {
        fleet.kill(victim);
        fleet.erase(victim)
    },
    heal: |fleet, victim| {
        // What began to be made there is no node.
        fleet.kill(victim);
        fleet.erase(victim)?;
        fleet.join(victim)?;
        fleet.start_node(victim)
    },
};

/// A node is removed as dead, and comes back with all it had: it must be refused
/// and raise no term. Healed by a new node under the same name.
pub(super) const REMOVED_RETURNS: Actions = Actions {
    inject: |fleet, victim, _| {
        fleet.kill(victim);
        fleet.remove_dead(victim)?;
        // It may end by itself at once, and should say why.
        fleet.start_node(victim)
    },
    heal: |fleet, victim| {
        insist_refused(fleet, victim, "removed-returns")?;
        fleet.replace(victim)
    },
};

fn remount(fleet: &mut Fleet, victim: usize) -> Result<()> {
    fleet.recover_volume(victim)?;
    fleet.start_node(victim)
}

/// A running fault of the table.
pub(super) struct NodeFault {
    rng: SmallRng,
    target: Target,
    actions: &'static Actions,
    victims: Vec<usize>,
}

impl NodeFault {
    /// One whose victims and choices follow from the seed.
    pub(super) fn new(seed: u64, target: Target, actions: &'static Actions) -> NodeFault {
        NodeFault {
            rng: SmallRng::seed_from_u64(seed),
            target,
            actions,
            victims: Vec::new(),
        }
    }
}

impl Fault for NodeFault {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        self.victims = self.target.pick(fleet, &mut self.rng)?;
        for victim in &self.victims {
            (self.actions.inject)(fleet, *victim, &mut self.rng)?;
        }
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        for victim in self.victims.drain(..) {
            (self.actions.heal)(fleet, victim)?;
        }
        Ok(())
    }
}
