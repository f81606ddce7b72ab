//! Selects the victims of a fault.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::{RngExt, rngs::SmallRng, seq::SliceRandom};

use crate::harness::{fleet::Fleet, wait::until};

/// Timeout for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How victims are selected from the healthy members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// One random member.
    Any,
    /// The leader, or the first member if there is no leader.
    Leader,
    /// One random follower.
    Follower,
    /// All members in a random zone.
    Zone,
    /// A random minimal majority of the voters.
    Majority,
    /// All members.
    All,
}

impl Target {
    /// Returns at least one victim.
    pub(super) fn pick(&self, fleet: &Fleet, rng: &mut SmallRng) -> Result<Vec<usize>> {
        let mut healthy = fleet.healthy();
        ensure!(!healthy.is_empty(), "no member is healthy");
        Ok(match self {
            Target::Any => vec![healthy[rng.random_range(0..healthy.len())]],
            Target::Leader => {
                // The reported leader may be a victim of another fault, and there is no leader if
                // that fault broke the quorum.
                let leader = until("a healthy leader", LEADER_TIMEOUT, || {
                    let leader = fleet.leader()?;
                    Ok(leader.filter(|number| healthy.contains(number)))
                });
                vec![leader.unwrap_or(healthy[0])]
            }
            Target::Follower => {
                let leader = fleet.leader()?;
                healthy.retain(|number| Some(*number) != leader);
                ensure!(!healthy.is_empty(), "no follower is healthy");
                vec![healthy[rng.random_range(0..healthy.len())]]
            }
            Target::Zone => {
                let drawn = healthy[rng.random_range(0..healthy.len())];
                let zone = &fleet.node(drawn).zone;
                healthy.retain(|number| fleet.node(*number).zone == *zone);
                healthy
            }
            Target::Majority => {
                let mut voters = shuffled(fleet.voters()?, rng);
                voters.truncate(voters.len() / 2 + 1);
                voters
            }
            Target::All => healthy,
        })
    }

    /// Returns one victim.
    pub(super) fn pick_one(&self, fleet: &Fleet, rng: &mut SmallRng) -> Result<usize> {
        Ok(self.pick(fleet, rng)?[0])
    }
}

pub(super) fn shuffled(mut numbers: Vec<usize>, rng: &mut SmallRng) -> Vec<usize> {
    numbers.shuffle(rng);
    numbers
}
