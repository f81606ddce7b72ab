//! `weir join`: adds this machine to an existing cluster.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::Context;
use clap::Args;
use futures::{StreamExt, stream::FuturesUnordered};
use weir_admin::joining::{
    Bootstrap, Invitation, JoinSecret,
    client::{self, JoinError, Joined},
};
use weir_core::{NodeId, text_file};
use weir_proto::cluster::JoinRequest;
use weir_server::listen::{Listener, PortSettings};

use super::{
    ConfigArgs, NodeArgs, Output, create::start_hint, create_files_for_owner_alone, init::id_for,
    token,
};
use crate::{
    config::Config,
    data_dir::{DataDir, Identity, Origin},
};

/// Timeout for a cluster that is still being created or is electing a leader.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// How long to wait for a cluster that cannot admit nodes yet.
#[derive(Clone, Copy)]
pub(super) enum JoinWait<'a> {
    /// Fail after a timeout, because a person is waiting for the command.
    Short,
    /// Retry forever, because unattended machines start in any order. The function receives the
    /// reason after each attempt.
    Endless(&'a dyn Fn(&str)),
}

/// The error for a cluster that has responded, and does not admit this node at present.
#[derive(Debug, thiserror::Error)]
#[error("{address} rejected this node: {reason}")]
pub(super) struct Rejected {
    address: String,
    reason: String,
}

/// Lifetime of a join token that this command creates for itself.
const INVITATION_LIFETIME: Duration = Duration::from_secs(600);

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
pub(super) struct Join {
    #[command(flatten)]
    config: ConfigArgs,

    /// Join token, as `weir join-token create` prints it (other users can see an argument in `ps`:
    /// prefer the variable)
    #[arg(value_name = "TOKEN", env = "WEIR_JOIN_TOKEN", hide_env_values = true)]
    invitation: Option<String>,

    /// File with the secret given to `weir init --secure --join-secret`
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
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let config = self.config.load()?;
        create_files_for_owner_alone();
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
        let id = id_for(&config, self.keep_blobs)?;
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

/// Reads a join token.
pub(super) fn parse_token(text: &str) -> anyhow::Result<Invitation> {
    Invitation::parse(text).map_err(|reason| anyhow::anyhow!("this is not a join token: {reason}"))
}

/// Reads the secret of a join token from a file.
pub(super) fn read_secret(file: &Path) -> anyhow::Result<JoinSecret> {
    let text = text_file::read(file);
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    JoinSecret::parse(&text).map_err(|reason| anyhow::anyhow!("{}: {reason}", file.display()))
}

/// Requests a short-lived, single-use join token from a node.
pub(super) async fn invite(node: &NodeArgs) -> anyhow::Result<Invitation> {
    let text = token::create(node, 1, INVITATION_LIFETIME).await?;
    Invitation::parse(&text).map_err(|reason| {
        anyhow::anyhow!("{} sent a token that cannot be read: {reason}", node.node)
    })
}

/// Registers a node with a cluster and creates its data directory.
pub(super) async fn join(
    config: &Config,
    invitation: &Invitation,
    node: NodeId,
    wait: JoinWait<'_>,
) -> anyhow::Result<NodeId> {
    // The data directory is checked first, so that a local failure leaves no trace in the cluster.
    DataDir::prepare(&config.node.data)?;
    let port = Listener::bind(PortSettings::peer(config.listen.peer)).await;
    let port = port.with_context(|| {
        let address = config.listen.peer;
        format!("cannot listen on {address}; does listen.peer name a port that is in use?")
    })?;
    let waiting = Bootstrap::start(port, node, &invitation.secret, [])?;
    let joined = register_and_create(config, invitation, node, wait).await;
    waiting.stop().await;
    joined
}

/// Like [`join()`], for a caller whose [`Bootstrap`] already serves the peer port.
pub(super) async fn register_and_create(
    config: &Config,
    invitation: &Invitation,
    node: NodeId,
    wait: JoinWait<'_>,
) -> anyhow::Result<NodeId> {
    let addresses = config.addresses();
    let request = JoinRequest {
        node_id: node.0,
        name: config.node.name.clone(),
        zone: config.node.zone.clone(),
        host: config.node.host.clone(),
        peer_address: addresses.peer,
        client_address: addresses.client,
        admin_address: addresses.admin,
        weight: config.node.weight,
        identifies: true,
        ..JoinRequest::default()
    };
    let Joined { cluster, ca } = register(config, invitation, request, wait).await?;
    let identity = Identity {
        seeds: invitation.addresses.clone(),
        ..Identity::new(cluster, node, &config.node.name, Origin::Joined)
    };
    DataDir::create_as(&config.node.data, &identity, &ca)?;
    Ok(node)
}

/// Registers the node, and retries while no node responds or the cluster has no leader. A lost
/// response is harmless, because the same node may repeat its request.
async fn register(
    config: &Config,
    invitation: &Invitation,
    request: JoinRequest,
    wait: JoinWait<'_>,
) -> anyhow::Result<Joined> {
    let began = Instant::now();
    loop {
        let (address, error) = match query_all(invitation, &request).await? {
            Ok(joined) => return Ok(joined),
            Err(failed) => failed,
        };
        if let JoinError::Rejected(mut reason) = error {
            // Only this node knows whether its address was chosen or derived.
            if config.advertise.peer.is_none() && reason.contains(&request.peer_address) {
                reason += ". If that address is wrong, set advertise.peer";
            }
            return Err(Rejected { address, reason }.into());
        }
        match wait {
            JoinWait::Short if began.elapsed() > TIMEOUT => {
                anyhow::bail!("{address} cannot add this node: {error}");
            }
            JoinWait::Short => {}
            JoinWait::Endless(report) => report(&format!("waiting for {address}: {error}")),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Sends the request to all nodes concurrently, because some may not respond. Returns the first
/// success, or else one of the errors, preferring a rejection. The choice does not depend on the
/// order of the responses, so that a waiting node does not log its reason again and again.
async fn query_all(
    invitation: &Invitation,
    request: &JoinRequest,
) -> anyhow::Result<Result<Joined, (String, JoinError)>> {
    let addresses = invitation.addresses.iter();
    let mut requests: FuturesUnordered<_> = addresses
        .map(async |address| {
            let joined = client::join(address, &invitation.secret, request.clone()).await;
            joined.map_err(|error| (address.clone(), error))
        })
        .collect();
    let mut failures = Vec::new();
    while let Some(response) = requests.next().await {
        match response {
            Ok(joined) => return Ok(Ok(joined)),
            Err(failure) => failures.push(failure),
        }
    }
    let failure = failures.into_iter().min_by_key(|(address, error)| {
        let position = invitation.addresses.iter().position(|it| it == address);
        (matches!(error, JoinError::Unavailable(_)), position)
    });
    failure.map(Err).context("the join token names no address")
}
