//! Network partitions.

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{Fault, Target, target::shuffled};
use crate::{
    faults::rig::{
        Link,
        switch::{Layer, Pair},
        testbed::{CLIENTS, both},
    },
    harness::fleet::Fleet,
};

/// Shape of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// No packets pass between the victims and the other members, in either direction.
    Isolate(Target),
    /// Two groups, one of which is a majority if the number of members is odd.
    Halves,
    /// The victims receive nothing, but their own packets arrive.
    Deaf(Target),
    /// The victims' packets are dropped, but they receive from all members.
    Mute(Target),
    /// Each node reaches only its neighbours on a ring, so each sees a different majority. With
    /// fewer than five nodes, nothing is cut.
    Ring,
    /// Two groups, and one node that reaches both.
    Bridge,
    /// No packets pass between clients and the victims. Members still reach each other.
    Clients(Target),
}

/// Partitions the members. Healed by restoring the links.
pub(super) struct Partition {
    rng: SmallRng,
    shape: Shape,
    /// The members that are cut off, if the shape has a target.
    apart: Vec<usize>,
    layer: Option<Layer>,
}

impl Partition {
    pub(super) fn new(seed: u64, shape: Shape) -> Partition {
        Partition {
            rng: SmallRng::seed_from_u64(seed),
            shape,
            apart: Vec::new(),
            layer: None,
        }
    }

    fn sides(&mut self, fleet: &Fleet) -> Result<Sides> {
        let mut others = shuffled(fleet.members(), &mut self.rng);
        let half = others.len() / 2;
        Ok(match &self.shape {
            Shape::Isolate(target)
            | Shape::Deaf(target)
            | Shape::Mute(target)
            | Shape::Clients(target) => {
                let apart = target.pick(fleet, &mut self.rng)?;
                others.retain(|number| !apart.contains(number));
                Sides { apart, others }
            }
            Shape::Bridge => {
                // The last node is the bridge, and belongs to neither side.
                others.pop();
                let apart = others.split_off(others.len() / 2);
                Sides { apart, others }
            }
            Shape::Halves | Shape::Ring => {
                let apart = others.drain(..half).collect();
                Sides { apart, others }
            }
        })
    }
}

/// Two groups of nodes, by number.
struct Sides {
    apart: Vec<usize>,
    others: Vec<usize>,
}

impl Fault for Partition {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let sides = self.sides(fleet)?;
        let namespaces = |numbers: &[usize]| {
            let namespaces = numbers.iter().map(|number| fleet.namespace_number(*number));
            namespaces.collect::<Result<Vec<_>>>()
        };
        let apart = namespaces(&sides.apart)?;
        let others = namespaces(&sides.others)?;
        let mut cuts = match self.shape {
            Shape::Ring => ring(&[&apart[..], &others].concat()),
            Shape::Clients(_) => between(&apart, &[CLIENTS]),
            _ => between(&apart, &others),
        };
        match self.shape {
            Shape::Deaf(_) => cuts.retain(|(_, to)| apart.contains(to)),
            Shape::Mute(_) => cuts.retain(|(from, _)| apart.contains(from)),
            // Half of the time, clients reach only the larger side. Otherwise they also reach the
            // isolated nodes, which may return stale data.
            Shape::Isolate(_) | Shape::Halves if self.rng.random_bool(0.5) => {
                cuts.extend(between(&apart, &[CLIENTS]));
            }
            _ => {}
        }
        if !matches!(self.shape, Shape::Halves | Shape::Ring | Shape::Bridge) {
            self.apart = sides.apart;
        }
        let what = format!("{:?}", self.shape);
        let links = cuts.into_iter().map(|pair| (pair, Link::CUT));
        self.layer = Some(fleet.testbed()?.switch().add_layer(&what, links));
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        &self.apart
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        if let Some(layer) = self.layer.take() {
            fleet.testbed()?.switch().lift(layer);
        }
        Ok(())
    }
}

/// Returns all directed pairs between two groups.
pub(super) fn between(one: &[usize], two: &[usize]) -> Vec<Pair> {
    let pairs = one.iter().flat_map(|a| two.iter().map(|b| (*a, *b)));
    pairs.flat_map(|(a, b)| both(a, b)).collect()
}

/// Returns the pairs that are farther apart on the ring than a majority requires.
fn ring(namespaces: &[usize]) -> Vec<Pair> {
    let count = namespaces.len();
    // A majority is the node itself and half of the others.
    let reach = (count / 2).div_ceil(2);
    let mut cuts = Vec::new();
    for (a, one) in namespaces.iter().enumerate() {
        for (b, two) in namespaces.iter().enumerate() {
            let distance = a.abs_diff(b);
            if distance.min(count - distance) > reach {
                cuts.push((*one, *two));
            }
        }
    }
    cuts
}
