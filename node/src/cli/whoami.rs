//! `weir whoami`: queries a node for a client's identity and permissions.

use anyhow::Context;
use clap::Args;
use serde_json::json;
use weir_api::grpc::capabilities::{CALLER_KEY, MAY_KEY};
use weir_auth::access::Identity;
use weir_proto::reapi::CacheCapabilities;
use weir_reapi::client::Client;

use super::{
    Output,
    connection::{Address, ClientArgs, Connection},
    errors::{RpcResult, Unsupported},
    terminal::note,
};

/// Show your identity and permissions, as a node sees them
///
/// Connects as a client does, with the same files. Exits with 1 if the node rejects the
/// credentials. `weir doctor` checks more.
///
/// Examples:
///   weir whoami https://cache.example:8980 --token-file /run/secrets/weir
///   weir whoami https://cache.example:8980 --ca ca.pem --cert ci.crt --key ci.key
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Whoami {
    /// Client address of the node
    #[arg(value_name = "URL", default_value = "http://127.0.0.1:8980")]
    url: Address,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    output: Output,
}

/// A node's capabilities, and the identity and permission that it assigns to the client.
pub(super) struct Introduction {
    pub(super) identity: String,
    /// The highest permission, or `nothing`.
    pub(super) may: String,
    /// The reason why the node rejects the credentials, if it does.
    pub(super) rejection: Option<String>,
    pub(super) capabilities: CacheCapabilities,
}

impl Whoami {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let url = &self.url;
        let connection = self.client.connect(url).await?;
        let Introduction {
            identity,
            may,
            rejection,
            ..
        } = introduce(&connection, url, &self.client.instance).await?;
        let document = json!({
            "identity": identity, "may": may, "url": url.to_string(), "rejection": rejection,
        });
        let text = format_args!("{identity} may {may} at {url}");
        self.output.report(text, &document);
        if identity.starts_with("person:") && may == "nothing" {
            // The reason says whether a new sign-in could help.
            note(&denial(&connection, &self.client.instance).await);
        }
        match rejection {
            Some(reason) => anyhow::bail!("the node rejects the token: {reason}"),
            None => Ok(()),
        }
    }
}

pub(super) async fn introduce(
    connection: &Connection,
    url: &Address,
    instance: &str,
) -> anyhow::Result<Introduction> {
    let client = Client::new(connection.clone(), instance).without_retries();
    let response = client.capabilities().await;
    let response = response.or_unsupported(Unsupported::ClientPort(url))?;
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
pub(super) async fn denial(connection: &Connection, instance: &str) -> String {
    let client = Client::new(connection.clone(), instance).without_retries();
    match client.find_missing(&[]).await {
        Err(status) => status.message().into(),
        Ok(_) => "the access rules have just changed; try again".into(),
    }
}
