//! The refs of a cluster, and a new cluster that starts from a backup of them.

use std::time::Duration;

use anyhow::Result;
use futures::TryStreamExt;
use weir_proto::cluster::{RefFilter, RefRow};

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

    /// Like [`refs`](Self::refs), but returns only what the node has applied, so it needs no
    /// leader.
    pub fn applied_refs(&self, number: usize) -> Result<Vec<RefRow>> {
        let filter = RefFilter {
            stale: true,
            ..RefFilter::default()
        };
        self.with_admin(number, LIST_TIMEOUT, async |mut admin| {
            let rows = admin.list_refs(filter).await?.into_inner();
            Ok(rows.try_collect().await?)
        })
    }
}
