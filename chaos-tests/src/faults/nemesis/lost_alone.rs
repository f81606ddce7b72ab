//! Fault `lost-alone`: machines are cut off from the others, and then lost.

use anyhow::Result;
use rand::{SeedableRng, rngs::SmallRng};

use super::{Fault, Target, partition::between};
use crate::{
    faults::rig::{Link, switch::Layer},
    harness::fleet::Fleet,
};

/// Partitions some nodes from the others while clients reach both sides, and then destroys their
/// disks. Data that only those nodes held is lost, so they must not have acknowledged any of it.
/// Healed by replacing them.
pub(super) struct LostAlone {
    rng: SmallRng,
    target: Target,
    victims: Vec<usize>,
    layer: Option<Layer>,
}

impl LostAlone {
    pub(super) fn new(seed: u64, target: Target) -> LostAlone {
        LostAlone {
            rng: SmallRng::seed_from_u64(seed),
            target,
            victims: Vec::new(),
            layer: None,
        }
    }
}

impl Fault for LostAlone {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        self.victims = self.target.pick(fleet, &mut self.rng)?;
        self.layer = Some(cut_off(fleet, &self.victims)?);
        Ok(())
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        // Kill the victims before the partition heals, so that no peer hears from them again.
        for number in &self.victims {
            fleet.kill(*number);
        }
        if let Some(layer) = self.layer.take() {
            fleet.testbed()?.switch().lift(layer);
        }
        for number in self.victims.drain(..) {
            fleet.replace(number)?;
        }
        Ok(())
    }
}

/// Cuts the links between `apart` and the other members. Clients still reach every node.
pub(super) fn cut_off(fleet: &Fleet, apart: &[usize]) -> Result<Layer> {
    let mut others = fleet.members();
    others.retain(|number| !apart.contains(number));
    let namespaces = |numbers: &[usize]| {
        let namespaces = numbers.iter().map(|number| fleet.namespace_number(*number));
        namespaces.collect::<Result<Vec<_>>>()
    };
    let cuts = between(&namespaces(apart)?, &namespaces(&others)?);
    let links = cuts.into_iter().map(|pair| (pair, Link::CUT));
    Ok(fleet.testbed()?.switch().add_layer("cut off", links))
}
