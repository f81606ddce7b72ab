//! New addresses for stopped nodes on loopback.

use std::net::SocketAddr;

use anyhow::{Result, ensure};

use super::{Fleet, Node};

impl Fleet {
    /// Gives a node ports that no node has had.
    pub fn move_node(&mut self, number: usize) -> Result<()> {
        let mut elsewhere = Node::on_loopback("", "", Default::default(), self.plain.clone())?;
        self.nodes[number].swap_addresses(&mut elsewhere);
        self.apply_addresses(number)
    }

    /// Exchanges the ports of two nodes.
    pub fn exchange_ports(&mut self, one: usize, two: usize) -> Result<()> {
        let [first, second] = self.nodes.get_disjoint_mut([one, two])?;
        first.swap_addresses(second);
        self.apply_addresses(one)
            .and_then(|()| self.apply_addresses(two))
    }

    /// Makes other nodes reach a node through `address`, such as that of a proxy. The node keeps
    /// listening on its own peer port.
    pub fn advertise_peer(&mut self, number: usize, address: SocketAddr) -> Result<()> {
        self.nodes[number].advertise_peer(address.to_string());
        self.apply_addresses(number)
    }

    /// Adds `section.key=value` to the configuration of every node, from its next start on.
    pub fn configure(&mut self, setting: String) {
        self.options.settings.push(setting);
    }

    fn apply_addresses(&mut self, number: usize) -> Result<()> {
        let node = &self.nodes[number];
        ensure!(!node.is_running(), "{} is still running", node.name);
        node.write_config()?;
        self.set_member(number, node.is_member);
        Ok(())
    }
}
