//! `weir whoami`: asks a node what a client may do there.

use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use weir_proto::reapi::{GetCapabilitiesRequest, capabilities_client::CapabilitiesClient};

use super::{
    block_on,
    client::{ClientArgs, explain},
    say,
};
use crate::grpc::capabilities::{CALLER_KEY, MAY_KEY};

/// Ask a node who you are to it, and what you may do
///
/// Connects as a client does, with the same files.
///
/// Examples:
///   weir whoami https://cache.example:8980 --token-file /run/secrets/weir
///   weir whoami https://cache.example:8980 --ca ca.pem --cert ci.crt --key ci.key
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Whoami {
    /// Client address of the node
    #[arg(value_name = "URL", default_value = "http://127.0.0.1:8980")]
    url: String,
    #[command(flatten)]
    client: ClientArgs,
}

impl Whoami {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let (caller, may) = block_on(self.ask())??;
        say(format_args!("{caller} may {may} at {}", self.url));
        Ok(ExitCode::SUCCESS)
    }

    /// Identity and right, as the node sees them.
    async fn ask(&self) -> anyhow::Result<(String, String)> {
        let url = &self.url;
        let mut client = CapabilitiesClient::new(self.client.connect(url).await?);
        let request = GetCapabilitiesRequest {
            instance_name: self.client.instance.clone(),
        };
        let answer = client.get_capabilities(request).await;
        let answer = answer.map_err(|status| explain(url, status))?;
        let header = |key| {
            let value = answer.metadata().get(key)?;
            Some(value.to_str().ok()?.to_owned())
        };
        let both = header(CALLER_KEY).zip(header(MAY_KEY));
        both.with_context(|| format!("{url} is no node of a Weir cluster"))
    }
}
