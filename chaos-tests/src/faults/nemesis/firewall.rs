//! Faults `unreachable…`: a node cannot be called by its peers, while its own calls leave.

use anyhow::Result;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use serde_json::json;

use super::{Fault, Target};
use crate::harness::{fleet::Fleet, tools::require};

/// What a firewall does with a packet: the caller fails at once, or waits in vain.
const VERDICTS: [&str; 2] = ["REJECT --reject-with tcp-reset", "DROP"];

/// A firewall rule in front of the peer port, in the victim's own namespace. Unlike a cut
/// direction of the switch, it leaves the connections that the victim opens intact.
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
