//! The secure cluster of `docs/operations/machines.md`: certificates from the cluster CA, access
//! rules, joins by token, and an admin port on loopback.

use std::time::Duration;

use anyhow::{Context, Result};
use weir_auth::{access::Sessions, tls::ClusterCa};

use super::Fleet;

/// The name that clients use, which is in the certificate of every node.
pub const CLUSTER_NAME: &str = "cache.example";

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the host name of the node with this number.
#[must_use]
pub(crate) fn node_host_name(number: usize) -> String {
    format!("cache-{}.example", number + 1)
}

impl Fleet {
    /// Returns the cluster's CA certificate in PEM format.
    pub(crate) fn cluster_ca(&self) -> Result<String> {
        self.weir(0, &["client-config", "--print-ca"], TIMEOUT)
    }

    /// Creates a client token with these options, and returns its secret.
    pub fn create_token(&self, number: usize, name: &str, options: &[&str]) -> Result<String> {
        let mut words = [&["client-token", "create", name], options].concat();
        if !self.has_testbed() {
            words.extend(["--node", &self.node(number).admin]);
        }
        token_in(&self.weir(number, &words, TIMEOUT)?)
    }

    /// Returns what seals and opens the cluster's login cookies.
    pub fn sessions(&self) -> Result<Sessions> {
        let ca = ClusterCa::read(&self.node(0).data_outside().join("ca.pem"))?;
        Ok(Sessions::of_ca(ca))
    }

    /// Joins with a token that a member creates.
    pub(crate) fn join_by_token(&self, number: usize, through: usize) -> Result<String> {
        let token = token_in(&self.weir(through, &["join-token", "create"], TIMEOUT)?)?;
        let mut words = self.with_config("join", number);
        words.push(token);
        self.weir(number, &words, TIMEOUT)
    }
}

/// Extracts the token from a command's output. The output also includes standard error, whose lines
/// all contain spaces.
fn token_in(output: &str) -> Result<String> {
    let is_token = |line: &&str| !line.is_empty() && !line.contains(' ');
    let token = output.lines().find(is_token);
    Ok(token.context("no token was printed")?.to_owned())
}
