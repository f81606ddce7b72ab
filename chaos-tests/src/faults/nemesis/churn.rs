//! Fault `churn`: a node joins, and leaves again.

use anyhow::Result;

use super::Fault;
use crate::harness::fleet::Fleet;

/// Adds a node. Healing drains the node, removes it and erases its disk. The same machine is reused
/// each time, with a new identity.
#[derive(Default)]
pub(super) struct Churn {
    guest: Option<usize>,
}

impl Churn {
    pub(super) fn new() -> Churn {
        Churn::default()
    }
}

impl Fault for Churn {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let mut all = 0..fleet.nodes().len();
        let is_idle =
            |node: &crate::harness::fleet::Node| !node.is_member() && node.pid().is_none();
        let guest = match all.find(|number| is_idle(fleet.node(*number))) {
            Some(idle) => idle,
            None => fleet.make()?,
        };
        fleet.erase(guest)?;
        fleet.join(guest)?;
        self.guest = Some(guest);
        fleet.start_node(guest)?;
        fleet.wait_serving(guest)
    }

    fn victims(&self) -> &[usize] {
        self.guest.as_slice()
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        if let Some(guest) = self.guest.take() {
            fleet.drain(guest)?;
            fleet.remove(guest)?;
            fleet.kill(guest);
            fleet.erase(guest)?;
        }
        Ok(())
    }
}
