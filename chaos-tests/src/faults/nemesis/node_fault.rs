//! Faults that need only one action on each victim to inject, and one to heal.

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{Fault, Target, rejection::expect_rejection};
use crate::{faults::rig::faultdisk::Slow, harness::fleet::Fleet};

/// Range of a slow disk's sync latency, in milliseconds.
const SLOW_SYNC_MS: std::ops::Range<u64> = 10..300;

/// Steps of wall clocks in seconds: ten minutes and a day, in either direction.
const CLOCK_STEPS: [i64; 4] = [-86_400, -600, 600, 86_400];

/// The actions that inject and heal a fault on one node.
pub(super) struct Actions {
    /// Injects the fault into one victim.
    inject: fn(&mut Fleet, usize, &mut SmallRng) -> Result<()>,
    /// Heals one victim.
    heal: fn(&mut Fleet, usize) -> Result<()>,
}

/// Kills a node with SIGKILL. Healed by restarting it on the same data.
pub(super) const KILL: Actions = Actions {
    inject: |fleet, victim, _| {
        fleet.kill(victim);
        Ok(())
    },
    heal: Fleet::revive,
};

/// Stops a node with SIGTERM. Healed by restarting it.
pub(super) const STOP: Actions = Actions {
    inject: |fleet, victim, _| fleet.shut_down(victim),
    heal: Fleet::revive,
};

/// Pauses a node with SIGSTOP, which leaves its connections open. Healed by SIGCONT.
pub(super) const PAUSE: Actions = Actions {
    inject: |fleet, victim, _| fleet.pause(victim),
    heal: Fleet::resume,
};

/// Makes a volume read-only while files are open, as a disk error does. Healed by remounting the
/// volume and restarting the node.
pub(super) const READ_ONLY: Actions = Actions {
    inject: |fleet, victim, _| fleet.read_only(victim),
    heal: remount,
};

/// Unmounts the volume of a running node, which must not initialize the empty mount point. Healed
/// by mounting the volume and restarting the node.
pub(super) const VANISH: Actions = Actions {
    inject: |fleet, victim, _| fleet.vanish(victim),
    heal: remount,
};

/// Slows the syncs of a node's disk. Healed by removing the delay, without a restart.
pub(super) const SLOW_DISK: Actions = Actions {
    inject: |fleet, victim, rng| {
        let slow = Slow {
            sync_ms: SLOW_SYNC_MS,
            access_ms: 0..0,
            seed: rng.random(),
        };
        fleet.slow_disk(victim, slow)
    },
    heal: Fleet::clear_disk_faults,
};

/// Steps a node's wall clock. Healed by stepping it back.
pub(super) const CLOCK: Actions = Actions {
    inject: |fleet, victim, rng| {
        fleet.step_clock(victim, CLOCK_STEPS[rng.random_range(0..CLOCK_STEPS.len())])
    },
    heal: |fleet, victim| fleet.step_clock(victim, 0),
};

/// Erases a node's disk. Healed by joining a new node under the same name, which replaces the old
/// one.
pub(super) const REPLACE: Actions = Actions {
    inject: |fleet, victim, _| {
        fleet.kill(victim);
        fleet.erase(victim)
    },
    heal: |fleet, victim| {
        // Discard anything that was created on the erased disk, since it is not a valid node.
        fleet.kill(victim);
        fleet.erase(victim)?;
        fleet.join(victim)?;
        fleet.start_node(victim)
    },
};

/// Removes a node as dead, and restarts it with all its data. The cluster must reject it, and the
/// Raft term must not increase. Healed by joining a new node under the same name.
pub(super) const REMOVED_RETURNS: Actions = Actions {
    inject: |fleet, victim, _| {
        fleet.kill(victim);
        fleet.remove_dead(victim)?;
        // The node may exit immediately, and should log the reason.
        fleet.start_node(victim)
    },
    heal: |fleet, victim| {
        expect_rejection(fleet, victim, "removed-returns")?;
        fleet.replace(victim)
    },
};

fn remount(fleet: &mut Fleet, victim: usize) -> Result<()> {
    fleet.recover_volume(victim)?;
    fleet.start_node(victim)
}

/// A fault that is defined by [`Actions`].
pub(super) struct NodeFault {
    rng: SmallRng,
    target: Target,
    actions: &'static Actions,
    victims: Vec<usize>,
}

impl NodeFault {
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
