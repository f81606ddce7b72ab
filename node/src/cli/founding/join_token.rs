//! Requests a join token from a running node.

use std::time::Duration;

use weir_proto::cluster::CreateJoinTokenRequest;

use crate::cli::NodeArgs;

/// Requests a new join token from a node.
pub(crate) async fn create(node: &NodeArgs, uses: u32, valid: Duration) -> anyhow::Result<String> {
    let mut admin = node.admin().await?;
    let seconds = valid.as_secs();
    let created = admin.create_join_token(CreateJoinTokenRequest { uses, seconds });
    Ok(created.await?.into_inner().token)
}
