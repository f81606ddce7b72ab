//! Calls to the admin service of a node.

use std::time::Duration;

use anyhow::Context;
use serde::de::DeserializeOwned;
use tonic::{Code, Streaming};
use weir_auth::tls::IssuedNames;
use weir_core::clock::unix_now;
use weir_monitor::status::ClusterStatus;
use weir_proto::cluster::{StatusRequest, StatusResponse, admin_client::AdminClient};

use super::connection::Connection;
use crate::cli::NodeArgs;

/// A client of the admin service that sends the operator's token.
pub(crate) type Client = AdminClient<Connection>;

/// Maximum size of a response in bytes. The row of a ref lists all releases that share it.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 << 20;

pub(crate) fn client(connection: Connection) -> Client {
    AdminClient::new(connection).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

impl NodeArgs {
    /// Connects to the admin service of the node.
    pub(crate) async fn admin(&self) -> anyhow::Result<Client> {
        Ok(client(self.connect().await?))
    }

    /// Fetches the status of the cluster on a new connection.
    pub(crate) async fn status(&self) -> anyhow::Result<ClusterStatus> {
        self.status_on(self.connect().await?).await
    }

    /// Fetches the status on an open connection, and so from the node that its other calls reach.
    pub(crate) async fn status_on(&self, connection: Connection) -> anyhow::Result<ClusterStatus> {
        let response = client(connection).status(StatusRequest {}).await?;
        self.parse(&response.get_ref().json)
    }

    /// Fetches the status, and also returns it as the JSON that the node sent.
    pub(crate) async fn status_and_json(&self) -> anyhow::Result<(ClusterStatus, String)> {
        let StatusResponse { json, .. } = self.query_status().await?;
        Ok((self.parse(&json)?, json))
    }

    /// Fetches the status. If clients have to trust the cluster's CA, also returns that CA as PEM,
    /// with the hosts for which they need it.
    pub(crate) async fn status_and_ca(
        &self,
    ) -> anyhow::Result<(ClusterStatus, Option<(String, IssuedNames)>)> {
        let response = self.query_status().await?;
        let cas = [
            (response.client_ca, IssuedNames::All),
            (response.inside_ca, IssuedNames::Only(response.inside_names)),
        ];
        let ca = cas.into_iter().find(|(ca, _)| !ca.is_empty());
        Ok((self.parse(&response.json)?, ca))
    }

    /// Returns the cluster time in Unix seconds, or this machine's time if the caller may not read it.
    pub(crate) async fn cluster_time(&self) -> anyhow::Result<u64> {
        let time = match self.admin().await?.status(StatusRequest {}).await {
            // A caller that may not read the status may still read the history of its instances.
            Err(status)
                if matches!(
                    status.code(),
                    Code::PermissionDenied | Code::Unauthenticated
                ) =>
            {
                0
            }
            response => response?.into_inner().cluster_time,
        };
        Ok(if time == 0 { unix_now() } else { time })
    }

    /// Parses a JSON document that the node has sent.
    pub(crate) fn parse<T: DeserializeOwned>(&self, json: &str) -> anyhow::Result<T> {
        serde_json::from_str(json).with_context(|| {
            let url = &self.node;
            format!("{url} sent a document that this version of weir cannot read")
        })
    }

    async fn query_status(&self) -> anyhow::Result<StatusResponse> {
        let mut admin = self.admin().await?;
        Ok(admin.status(StatusRequest {}).await?.into_inner())
    }
}

/// Timeout for the next message of a stream. A node sends one at least every 10 s.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// Receives the next message of a call that may run for hours. Fails if the node stops sending.
pub(crate) async fn next<T>(stream: &mut Streaming<T>) -> anyhow::Result<Option<T>> {
    let message = tokio::time::timeout(SILENCE_TIMEOUT, stream.message()).await;
    Ok(message.ok().context("the node has stopped responding")??)
}
