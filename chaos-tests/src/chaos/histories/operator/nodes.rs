//! Steps for outages, membership changes and clock skew.
//!
//! The operator waits for the cluster to settle before it takes a node down, but not after it
//! starts one. The next step therefore runs while that node is still catching up.

use anyhow::{Context, Result};

use super::{Operator, TIMEOUT};
use crate::harness::{fleet::Fleet, wait::eventually};

impl Operator {
    pub(super) fn take_down(
        &mut self,
        position: usize,
        end: impl FnOnce(&mut Fleet, usize) -> Result<()>,
    ) -> Result<()> {
        self.settle()?;
        end(&mut self.fleet, self.members[position - 1])?;
        self.wait_quorum()
    }

    pub(super) fn start_down_member(&mut self) -> Result<()> {
        self.start_nodes(&[self.down_member()?])
    }

    pub(super) fn restart(&mut self, position: usize) -> Result<()> {
        let node = self.members[position - 1];
        self.fleet.kill(node);
        self.start_nodes(&[node])
    }

    pub(super) fn join(&mut self) -> Result<()> {
        let node = self.new_machine()?;
        self.fleet.join(node)?;
        self.members.push(node);
        self.start_nodes(&[node])
    }

    pub(super) fn drain(&mut self, position: usize) -> Result<()> {
        self.settle()?;
        let node = self.members.remove(position - 1);
        self.fleet.drain(node)?;
        self.fleet.remove(node)?;
        self.fleet.kill(node);
        self.wait_quorum()
    }

    pub(super) fn remove(&mut self) -> Result<()> {
        let node = self.down_member()?;
        self.members.retain(|member| *member != node);
        self.fleet.remove_dead(node)?;
        self.wait_quorum()
    }

    pub(super) fn replace(&mut self) -> Result<()> {
        self.fleet.replace(self.down_member()?)?;
        self.wait_quorum()
    }

    pub(super) fn set_clocks(&mut self, seconds: i64) -> Result<()> {
        self.clock_seconds = seconds;
        (0..self.fleet.nodes().len()).try_for_each(|node| self.fleet.step_clock(node, seconds))
    }

    /// Creates a node that is not yet a member, with the same clock offset as the others.
    pub(super) fn new_machine(&mut self) -> Result<usize> {
        let node = self.fleet.make()?;
        if self.clock_seconds != 0 {
            self.fleet.step_clock(node, self.clock_seconds)?;
        }
        Ok(node)
    }

    pub(super) fn start_nodes(&mut self, nodes: &[usize]) -> Result<()> {
        self.fleet.start_all(nodes)?;
        self.wait_quorum()
    }

    /// Waits until every blob is on its owners. Returns immediately if a member is down, because
    /// the cluster cannot settle then.
    pub(super) fn settle(&mut self) -> Result<()> {
        match self.model.down {
            None => self.fleet.wait_settled(),
            Some(_) => Ok(()),
        }
    }

    pub(super) fn down_member(&self) -> Result<usize> {
        Ok(self.members[self.model.down.context("no member is down")? - 1])
    }

    /// Waits until every running member has caught up with a leader.
    pub(super) fn wait_quorum(&self) -> Result<()> {
        for node in self.fleet.healthy() {
            eventually("a quorum", TIMEOUT, || self.fleet.refs(node))?;
        }
        Ok(())
    }
}
