//! Faults of the whole network: delay, loss, duplicates, reordering and low bandwidth.

use std::time::Duration;

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{Fault, Target};
use crate::{
    faults::rig::{
        Link,
        switch::{Layer, Pair},
        testbed::{CLIENTS, both},
    },
    harness::fleet::Fleet,
};

/// Kind of network fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Impairment {
    /// Packets are delayed by 5 to 100 ms, plus up to 50% jitter.
    Delay,
    /// 1%, 10% or 30% of packets are lost.
    Loss,
    /// 1% or 25% of packets arrive twice.
    Duplicate,
    /// A quarter of the packets are reordered.
    Reorder,
    /// One node is limited to 1 or 10 Mbit/s in each direction.
    Rate,
}

/// Applies the same fault to every link, including those of clients. Healed by removing it.
pub(super) struct Network {
    rng: SmallRng,
    impairment: Impairment,
    layer: Option<Layer>,
}

impl Network {
    pub(super) fn new(seed: u64, impairment: Impairment) -> Network {
        Network {
            rng: SmallRng::seed_from_u64(seed),
            impairment,
            layer: None,
        }
    }

    fn link(&mut self) -> Link {
        fn one_of<T: Copy>(rng: &mut SmallRng, values: &[T]) -> T {
            values[rng.random_range(0..values.len())]
        }
        let mut link = Link::default();
        let rng = &mut self.rng;
        match self.impairment {
            Impairment::Delay => {
                link.delay = Duration::from_millis(one_of(rng, &[5, 25, 100]));
                link.jitter = link.delay / 2;
            }
            Impairment::Loss => link.loss = one_of(rng, &[0.01, 0.1, 0.3]),
            Impairment::Duplicate => link.duplicate = one_of(rng, &[0.01, 0.25]),
            Impairment::Reorder => link.reorder = 0.25,
            Impairment::Rate => link.rate = Some(one_of(rng, &[1_000_000, 10_000_000])),
        }
        link
    }
}

impl Fault for Network {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let link = self.link();
        let mut namespaces = vec![CLIENTS];
        for number in fleet.members() {
            namespaces.push(fleet.namespace_number(number)?);
        }
        let mut pairs: Vec<Pair> = Vec::new();
        for (place, one) in namespaces.iter().enumerate() {
            pairs.extend(namespaces[..place].iter().flat_map(|two| both(*one, *two)));
        }
        if self.impairment == Impairment::Rate {
            let slow = Target::Any.pick_one(fleet, &mut self.rng)?;
            let slow = fleet.namespace_number(slow)?;
            pairs.retain(|(from, to)| *from == slow || *to == slow);
        }
        let what = format!("{:?}", self.impairment);
        let links = pairs.into_iter().map(|pair| (pair, link));
        self.layer = Some(fleet.testbed()?.switch().add_layer(&what, links));
        Ok(())
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        if let Some(layer) = self.layer.take() {
            fleet.testbed()?.switch().lift(layer);
        }
        Ok(())
    }
}
