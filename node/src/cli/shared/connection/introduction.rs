//! Queries a node for a client's identity and permissions.

use anyhow::Context;
use weir_auth::access::Identity;
use weir_proto::reapi::CacheCapabilities;
use weir_protocols::grpc::capabilities::{CALLER_KEY, MAY_KEY};
use weir_reapi::client::Client;

use super::{Connection, address::Address};
use crate::cli::shared::errors::{RpcResult, no_client_port};

/// A node's capabilities, and the identity and permission that it assigns to the client.
pub(crate) struct Introduction {
    pub(crate) identity: String,
    /// The highest permission, or `nothing`.
    pub(crate) may: String,
    /// The reason why the node rejects the credentials, if it does.
    pub(crate) rejection: Option<String>,
    pub(crate) capabilities: CacheCapabilities,
}

pub(crate) async fn introduce(
    connection: &Connection,
    url: &Address,
    instance: &str,
) -> anyhow::Result<Introduction> {
    let client = Client::new(connection.clone(), instance).without_retries();
    let response = client.capabilities().await;
    let response = response.if_unimplemented(no_client_port(url))?;
    let header = |key| {
        let value = response.metadata().get(key)?;
        Some(value.to_str().ok()?.to_owned())
    };
    let both = header(CALLER_KEY).zip(header(MAY_KEY));
    let (identity, may) = both.with_context(|| format!("{url} is not a Weir node"))?;
    let rejection = if identity == Identity::Rejected("").to_string() {
        Some(denial(connection, instance).await)
    } else {
        (identity == Identity::Expired.to_string()).then(|| "the token has expired".into())
    };
    Ok(Introduction {
        identity,
        may,
        rejection,
        capabilities: response.into_inner().cache_capabilities.unwrap_or_default(),
    })
}

/// Returns the node's reason for denying a client everything. This needs another call, because
/// anyone may query the capabilities.
pub(crate) async fn denial(connection: &Connection, instance: &str) -> String {
    let client = Client::new(connection.clone(), instance).without_retries();
    match client.find_missing(&[]).await {
        Err(status) => status.message().into(),
        Ok(_) => "the access rules have just changed; try again".into(),
    }
}
