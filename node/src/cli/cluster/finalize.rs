//! `weir finalize`: ends an upgrade.

use clap::Args;
use weir_proto::cluster::FinalizeRequest;

use crate::cli::{NodeArgs, Output};

/// Finalize an upgrade, after which no node can be downgraded
///
/// Until then, upgraded nodes write nothing that the previous version cannot read, so
/// both versions can run together and each node can be downgraded. Features that need
/// a new format are rejected. The cluster finalizes by itself a week after its last node
/// was upgraded, unless a node has upgrade.hold = true. This command does so at once.
///
/// Examples:
///   weir status
///   weir finalize
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Finalize {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

impl Finalize {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let mut admin = self.node.admin().await?;
        let response = admin.finalize(FinalizeRequest {}).await?;
        self.output.confirm(&response.into_inner().message);
        Ok(())
    }
}
