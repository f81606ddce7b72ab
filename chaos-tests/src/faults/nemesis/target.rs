//! Choice of the victims of a fault.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::{Rng, rngs::SmallRng, seq::SliceRandom};

use crate::harness::{fleet::Fleet, wait::until};

/// Time for an election.
const LEADER_LIMIT: Duration = Duration::from_secs(10);

/// Choice among the healthy members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// One, at random.
    Any,
    /// The leader; if there is none, the first.
    Leader,
    /// One that does not lead, at random.
    Follower,
    /// All of a zone, which is drawn at random.
    Zone,
    /// The smallest majority of the voters, drawn at random.
    Majority,
    /// All.
    All,
}

impl Target {
    /// The victims, at least one.
    pub(super) fn pick(&self, fleet: &Fleet, rng: &mut SmallRng) -> Result<Vec<usize>> {
        let mut healthy = fleet.healthy();
        ensure!(!healthy.is_empty(), "nobody is well");
        Ok(match self {
            Target::Any => vec![healthy[rng.random_range(0..healthy.len())]],
            Target::Leader => {
                // Others may still take one for it that another fault has hit,
                // and there is none where the quorum went with it.
                let leader = until("a leader that is well", LEADER_LIMIT, || {
                    let leader = fleet.leader()?;
                    Ok(leader.filter(|number| healthy.contains(number)))
                });
                vec![leader.unwrap_or(healthy[0])]
            }
            Target::Follower => {
                let leader = fleet.leader()?;
                healthy.retain(|number| Some(*number) != leader);
                ensure!(!healthy.is_empty(), "no follower is well");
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

    /// One victim.
    pub(super) fn pick_one(&self, fleet: &Fleet, rng: &mut SmallRng) -> Result<usize> {
        Ok(self.pick(fleet, rng)?[0])
    }
}

/// Shuffles numbers.
pub(super) fn shuffled(mut numbers: Vec<usize>, rng: &mut SmallRng) -> Vec<usize> {
    numbers.shuffle(rng);
    numbers
}
