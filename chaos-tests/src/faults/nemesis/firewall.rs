//! Faults `unreachable…`: peers cannot connect to a node, but its outgoing connections work.

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde_json::json;

use super::{Fault, Target};
use crate::harness::{fleet::Fleet, tools::require};

/// The iptables verdicts. The caller either fails immediately or times out.
const VERDICTS: [&str; 2] = ["REJECT --reject-with tcp-reset", "DROP"];

/// A firewall rule for the peer port, in the victim's namespace. Unlike a one-way cut in the
/// switch, it does not affect the connections that the victim opens.
pub(super) struct Firewall {
    rng: SmallRng,
    target: Target,
    victims: Vec<usize>,
    rule: String,
}

impl Firewall {
    pub(super) fn new(seed: u64, target: Target) -> Firewall {
        Firewall {
            rng: SmallRng::seed_from_u64(seed),
            target,
            victims: Vec::new(),
            rule: String::new(),
        }
    }

    fn iptables(&self, fleet: &Fleet, victim: usize, action: &str) -> Result<()> {
        let detail = json!({"node": fleet.node(victim).name, action: self.rule});
        fleet.events().enter("firewall", detail);
        let namespace = fleet.testbed()?.namespace(fleet.namespace_number(victim)?);
        let words: Vec<_> = [action].into_iter().chain(self.rule.split(' ')).collect();
        let iptables = require("iptables", "iptables")?;
        namespace.command(&iptables.to_string_lossy(), &words)?;
        Ok(())
    }
}

impl Fault for Firewall {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = self.target.pick_one(fleet, &mut self.rng)?;
        let peer = fleet.node(victim).peer();
        let port = peer.rsplit(':').next().unwrap_or(peer);
        let verdict = VERDICTS[self.rng.random_range(0..VERDICTS.len())];
        self.rule = format!("INPUT -p tcp --dport {port} -j {verdict}");
        self.iptables(fleet, victim, "--append")?;
        self.victims.push(victim);
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        match self.victims.pop() {
            Some(victim) => self.iptables(fleet, victim, "--delete"),
            None => Ok(()),
        }
    }
}
