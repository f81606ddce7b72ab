//! `weir join`: adds this machine to an existing cluster.

use std::path::PathBuf;

use clap::Args;
use weir_admin::joining::Invitation;
use weir_daemon::data_dir::DataDir;

use crate::cli::{
    ConfigArgs, NodeArgs, Output,
    founding::{
        empty_volume::start_hint,
        id_for,
        join::{JoinWait, invite, join, parse_token, read_secret},
    },
};

/// Add this machine to an existing cluster
///
/// Run `weir join-token create` on a node of the cluster, and pass the token to this
/// command. Without a token, it requests one from --node, which needs the `admin`
/// permission.
///
/// Registers the node with the cluster and creates the data directory; start the node
/// with `weir serve`. It then catches up, fetches its share of the blobs and becomes
/// a voter if the cluster needs one.
///
/// A node that joins under the name of a dead node replaces it: the old id is removed
/// permanently, and the blobs are copied from other nodes. The name of a running node
/// is rejected.
///
/// The cluster rejects a node that it cannot reach at its peer address; set
/// advertise.peer to an address that every node can reach.
///
/// Examples:
///   WEIR_JOIN_TOKEN=$(cat join.token) weir join --config /etc/weir/weir.toml
///   weir join --secret /run/secrets/weir-join --peer weir-0.weir:8981
///   weir serve --config /etc/weir/weir.toml
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Join {
    #[command(flatten)]
    config: ConfigArgs,

    /// Join token, as `weir join-token create` prints it (other users can see an argument in `ps`:
    /// prefer the variable)
    #[arg(value_name = "TOKEN", env = "WEIR_JOIN_TOKEN", hide_env_values = true)]
    invitation: Option<String>,

    /// File with the secret given to `weir init --join-secret`
    #[arg(
        long,
        visible_alias = "join-secret",
        value_name = "FILE",
        requires = "peer",
        conflicts_with = "invitation"
    )]
    secret: Option<PathBuf>,

    /// Peer address of a node, for --secret (may be repeated)
    #[arg(
        long,
        visible_alias = "peers",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        requires = "secret"
    )]
    peer: Vec<String>,

    /// Keep the blobs in the data directory of a node whose cluster is lost
    ///
    /// The node also keeps its id, so no blob moves. The old cluster's state is moved to
    /// DATA/left. See `weir recover`.
    #[arg(long)]
    keep_blobs: bool,

    #[command(flatten)]
    node: NodeArgs,

    #[command(flatten)]
    output: Output,
}

impl Join {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let config = self.config.load()?;
        // The token is validated first, because with `--keep-blobs`, `id_for` detaches the node
        // from its cluster.
        let given = match (&self.invitation, &self.secret) {
            (Some(text), _) => Some(parse_token(text)?),
            (None, Some(file)) => Some(Invitation {
                secret: read_secret(file)?,
                addresses: self.peer.clone(),
            }),
            (None, None) => None,
        };
        let id = if self.keep_blobs {
            id_for(&config, true)?
        } else {
            DataDir::joining_id(&config.node.data)?
        };
        // The data directory is checked first, so that no token is created in vain.
        DataDir::prepare(&config.node.data)?;
        let invitation = match given {
            Some(invitation) => invitation,
            None => invite(&self.node).await?,
        };
        let node = join(&config, &invitation, id, JoinWait::Short).await?;
        let data = config.node.data.display().to_string();
        let text = format!(
            "{data} is node {node} of the cluster.\n{}",
            start_hint(&self.config)
        );
        let document = serde_json::json!({ "node": node.to_string(), "data": data });
        self.output.report(text, &document);
        Ok(())
    }
}
