//! `weir whoami`: queries a node for a client's identity and permissions.

use clap::Args;
use serde_json::json;

use crate::cli::{
    Output,
    shared::{
        connection::{
            ClientArgs,
            address::Address,
            introduction::{Introduction, denial, introduce},
        },
        terminal::note,
    },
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
pub(crate) struct Whoami {
    /// Client address of the node
    #[arg(value_name = "URL", default_value = "http://127.0.0.1:8980")]
    url: Address,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    output: Output,
}

impl Whoami {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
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
        let action = if may == "nothing" { "do nothing" } else { &may };
        let text = format_args!("{identity} may {action} at {url}");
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
