//! Registers a new node with an existing cluster.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Context;
use futures::{StreamExt, stream::FuturesUnordered};
use weir_admin::joining::{
    Bootstrap, Invitation, JoinSecret,
    client::{self, JoinError, Joined},
};
use weir_core::{NodeId, text_file};
use weir_daemon::{
    config::Config,
    data_dir::{DataDir, Identity, Origin},
};
use weir_listener::listen::{Listener, PortSettings};
use weir_proto::cluster::JoinRequest;

use super::join_token;
use crate::cli::NodeArgs;

/// Timeout for a cluster that is still being created or is electing a leader.
const TIMEOUT: Duration = Duration::from_secs(30);

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Lifetime of a join token that this command creates for itself.
const INVITATION_LIFETIME: Duration = Duration::from_secs(600);

/// How long to wait for a cluster that cannot admit nodes yet.
#[derive(Clone, Copy)]
pub(crate) enum JoinWait<'a> {
    /// Fail after a timeout, because a person is waiting for the command.
    Short,
    /// Retry forever, because unattended machines start in any order. The function receives the
    /// reason after each attempt.
    Endless(&'a dyn Fn(&str)),
}

/// The error for a cluster that has responded, and does not admit this node at present.
#[derive(Debug, thiserror::Error)]
#[error("{address} rejected this node: {reason}")]
pub(crate) struct Rejected {
    address: String,
    reason: String,
}

/// Reads a join token.
pub(crate) fn parse_token(text: &str) -> anyhow::Result<Invitation> {
    Invitation::parse(text).map_err(|reason| anyhow::anyhow!("this is not a join token: {reason}"))
}

/// Reads the secret of a join token from a file.
pub(crate) fn read_secret(file: &Path) -> anyhow::Result<JoinSecret> {
    let text = text_file::read(file);
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    JoinSecret::parse(&text).map_err(|reason| anyhow::anyhow!("{}: {reason}", file.display()))
}

/// Requests a short-lived, single-use join token from a node.
pub(crate) async fn invite(node: &NodeArgs) -> anyhow::Result<Invitation> {
    let text = join_token::create(node, 1, INVITATION_LIFETIME).await?;
    Invitation::parse(&text).map_err(|reason| {
        anyhow::anyhow!("{} sent a token that cannot be read: {reason}", node.node)
    })
}

/// Registers a node with a cluster and creates its data directory.
pub(crate) async fn join(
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
pub(crate) async fn register_and_create(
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
        if let JoinError::IdTaken(reason) = error {
            DataDir::forget_joining_id(&config.node.data)?;
            let reason = format!("{reason}; the next attempt takes a new one");
            return Err(Rejected { address, reason }.into());
        }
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
        let position = invitation.addresses.iter().position(|text| text == address);
        (matches!(error, JoinError::Unavailable(_)), position)
    });
    failure.map(Err).context("the join token names no address")
}
