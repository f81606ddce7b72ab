//! Finds an address for each member, for the commands that need every node.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, ensure};
use futures::future::join_all;
use tokio::time::timeout;
use weir_monitor::status::{ClusterStatus, NodeStatus};

use super::{NodeArgs, Target, introduction};

/// Timeout for identifying the node at one address. A status request can take five seconds.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(8);

/// The members that can be reached one by one, on the same kind of port as `--node`.
pub(crate) struct Members {
    /// `true` if the addresses are client ports.
    pub(crate) is_public: bool,
    pub(crate) found: Vec<Member>,
    /// IP addresses of the public name that may belong to the missing members.
    pub(crate) unidentified: Vec<(SocketAddr, anyhow::Error)>,
}

pub(crate) struct Member {
    pub(crate) status: NodeStatus,
    /// The member's own `host:port`.
    pub(crate) address: String,
    pub(crate) target: Target,
}

impl Members {
    pub(crate) async fn locate(node: &NodeArgs, status: &ClusterStatus) -> anyhow::Result<Self> {
        let is_public = introduction::introduce(&node.connect().await?, &node.node, "")
            .await
            .is_ok();
        let advertised = Self::advertised(node, status, is_public)?;
        if !is_public {
            return Ok(advertised);
        }
        let resolved = Self::resolved(node, status).await?;
        // A name with too few addresses belongs to a load balancer or to a single node.
        if resolved.found.len() + resolved.unidentified.len() < advertised.found.len() {
            Ok(advertised)
        } else {
            Ok(resolved)
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Member> {
        self.found.iter().find(|member| member.status.name == name)
    }

    /// Returns the likely reason why no address was found for a member.
    pub(crate) fn obstacle(&self, member: &NodeStatus) -> String {
        if self.is_public {
            "it responds at no address of the name; check the node and its DNS record, or \
                     behind a load balancer use an admin port"
                .into()
        } else {
            format!(
                "{} is reachable only on its own machine; set listen.admin, or set \
                 listen.public_admin and use the cluster's https:// address",
                member.admin
            )
        }
    }

    /// Uses the advertised addresses, except those that several members share.
    fn advertised(
        node: &NodeArgs,
        status: &ClusterStatus,
        is_public: bool,
    ) -> anyhow::Result<Self> {
        let address_of = |member: &NodeStatus| {
            if is_public {
                member.client.clone()
            } else {
                member.admin.clone()
            }
        };
        let credentials = node.target()?.credentials;
        let mut found = Vec::new();
        for member in &status.nodes {
            let address = address_of(member);
            if status
                .nodes
                .iter()
                .filter(|node| address_of(node) == address)
                .count()
                == 1
            {
                let own = NodeArgs {
                    node: node.node.with_host(&address),
                    credentials: credentials.clone(),
                };
                found.push(Member {
                    status: member.clone(),
                    address,
                    target: own.target()?,
                });
            }
        }
        Ok(Self {
            is_public,
            found,
            unidentified: Vec::new(),
        })
    }

    /// Queries every IP address of the name for the member behind it.
    async fn resolved(node: &NodeArgs, status: &ClusterStatus) -> anyhow::Result<Self> {
        let target = node.target()?;
        let mut sockets = target.resolve().await?;
        // This puts IPv4 first, which is then used for a node that has both kinds of address.
        sockets.sort_unstable();
        let identify = async |socket: SocketAddr| {
            let target = target.at(socket);
            let query = async { node.status_on(target.open().await?).await };
            let own = timeout(IDENTIFY_TIMEOUT, query)
                .await
                .ok()
                .context("it does not respond")??;
            ensure!(
                own.cluster == status.cluster,
                "it belongs to another cluster"
            );
            let member = status.node(&own.seen_by).context("it is not a member")?;
            Ok(Member {
                status: member.clone(),
                address: socket.to_string(),
                target,
            })
        };
        let responses = join_all(sockets.iter().map(|socket| identify(*socket))).await;
        let mut members = Self {
            is_public: true,
            found: Vec::new(),
            unidentified: Vec::new(),
        };
        let mut needs_ipv6 = false;
        for (socket, response) in sockets.into_iter().zip(responses) {
            match response {
                Ok(member) if members.get(&member.status.name).is_some() => {}
                Ok(member) => {
                    needs_ipv6 |= socket.is_ipv6();
                    members.found.push(member);
                }
                Err(error) => members.unidentified.push((socket, error)),
            }
        }
        let is_incomplete = members.found.len() < status.nodes.len();
        members
            .unidentified
            .retain(|(socket, _)| is_incomplete && (socket.is_ipv4() || needs_ipv6));
        Ok(members)
    }
}
