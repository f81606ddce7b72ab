//! Client of a node's admin listener.

use anyhow::Context;
use serde::de::DeserializeOwned;
use tonic::Code;
use weir_admin::status::ClusterStatus;
use weir_auth::tls::IssuedNames;
use weir_core::clock::unix_now;
use weir_proto::cluster::{StatusRequest, StatusResponse, admin_client::AdminClient};

use super::{NodeArgs, connection::Connection};

/// A client that sends the token of the operator.
pub(super) type Client = AdminClient<Connection>;

/// The largest response. The row of a ref lists all releases that share it.
pub(super) const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Connects to the admin service of a node.
pub(super) async fn connect(node: &NodeArgs) -> anyhow::Result<Client> {
    Ok(client(node.connect().await?))
}

pub(super) fn client(connection: Connection) -> Client {
    AdminClient::new(connection).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Fetches the status document from a node: as JSON, and parsed.
pub(super) async fn status(node: &NodeArgs) -> anyhow::Result<(String, ClusterStatus)> {
    let StatusResponse { json, .. } = query_status(node).await?;
    let status = parse(node, &json)?;
    Ok((json, status))
}

/// Fetches the status on an open connection, and so from the node that its other calls reach.
pub(super) async fn status_on(
    node: &NodeArgs,
    connection: Connection,
) -> anyhow::Result<ClusterStatus> {
    let response = client(connection).status(StatusRequest {}).await;
    parse(node, &response.map_err(explain)?.into_inner().json)
}

/// The status, and the cluster's CA (PEM) with the hosts for which clients of the node have to trust
/// it, if there are any.
pub(super) async fn status_and_ca(
    node: &NodeArgs,
) -> anyhow::Result<(ClusterStatus, Option<(String, IssuedNames)>)> {
    let response = query_status(node).await?;
    let cas = [
        (response.client_ca, IssuedNames::All),
        (response.inside_ca, IssuedNames::Only(response.inside_names)),
    ];
    let ca = cas.into_iter().find(|(ca, _)| !ca.is_empty());
    Ok((parse(node, &response.json)?, ca))
}

/// Cluster time as a Unix second; this machine's if the node's release does not report it.
pub(super) async fn cluster_time(node: &NodeArgs) -> anyhow::Result<u64> {
    Ok(match query_status(node).await?.cluster_time {
        0 => unix_now(),
        time => time,
    })
}

/// Reads a JSON document that a node has sent.
pub(super) fn parse<T: DeserializeOwned>(node: &NodeArgs, json: &str) -> anyhow::Result<T> {
    serde_json::from_str(json).with_context(|| {
        let url = &node.node;
        format!("{url} sent a document that this version of weir cannot read")
    })
}

async fn query_status(node: &NodeArgs) -> anyhow::Result<StatusResponse> {
    let mut admin = connect(node).await?;
    let response = admin.status(StatusRequest {}).await.map_err(explain)?;
    Ok(response.into_inner())
}

/// Converts a gRPC status into an error for people: its message, or else its code.
pub(super) fn explain(status: tonic::Status) -> anyhow::Error {
    match (status.code(), status.message()) {
        // Peer ports, and the client ports of earlier releases, give no reason.
        (Code::Unimplemented, _) => anyhow::anyhow!(
            "this is not the admin address of a node, which has port 8982 unless listen.admin \
             says otherwise; a client port serves this command only with listen.public_admin = true"
        ),
        (code, "") => anyhow::anyhow!("{code}"),
        (_, message) => anyhow::anyhow!("{message}"),
    }
}
