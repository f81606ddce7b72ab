//! The refs of a cluster, and a new cluster that starts from a backup of them.

use std::time::Duration;

use anyhow::{Context, Result};
use weir_proto::cluster::{RefFilter, RefRow, admin_client::AdminClient};

use super::{Fleet, Options};
use crate::Trial;

const LIST_TIMEOUT: Duration = Duration::from_secs(30);

impl Fleet {
    /// Starts a fleet on loopback whose first node runs `weir init` with these arguments, which
    /// name a backup. Waits until all nodes serve.
    pub fn restored(trial: &Trial, options: Options, arguments: &[&str]) -> Result<Fleet> {
        let (nodes, empty) = (
            options.nodes,
            Options {
                nodes: 0,
                ..options
            },
        );
        let mut fleet = Fleet::on_loopback(trial, empty)?;
        fleet.make()?;
        fleet.init_with(0, arguments)?;
        fleet.start_node(0)?;
        // It may not serve before the cluster has its previous size.
        fleet.wait_status(0, "a leader", |status| status["leader"].is_string())?;
        for number in 1..nodes {
            fleet.make()?;
            fleet.join(number)?;
            fleet.start_node(number)?;
        }
        fleet.wait_all_serving()?;
        fleet.wait_members()?;
        Ok(fleet)
    }

    /// All refs that a node has applied. Unlike a fetch, this asks no upstream, and needs no quorum.
    pub fn applied_refs(&self, number: usize) -> Result<Vec<RefRow>> {
        let node = self.node(number);
        let filter = RefFilter {
            stale: true,
            ..RefFilter::default()
        };
        let list = async {
            let mut client = AdminClient::connect(node.own_admin.clone()).await?;
            let mut stream = client.list_refs(filter).await?.into_inner();
            let mut rows = Vec::new();
            while let Some(row) = stream.message().await? {
                rows.push(row);
            }
            Ok(rows)
        };
        let listed = self.call(number, LIST_TIMEOUT, list)?;
        listed.with_context(|| format!("{} did not list its refs in time", node.name))?
    }
}
