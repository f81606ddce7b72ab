//! Connection to the client port of a node, with the files that a client has.

use std::{error::Error, path::PathBuf, time::Duration};

use clap::Args;
use tonic::{
    Status,
    service::interceptor::InterceptedService,
    transport::{Channel, ClientTlsConfig, Endpoint, Identity},
};

use super::admin_client::{self, Credentials};
use crate::tls::authority::read;

const CONNECT_LIMIT: Duration = Duration::from_secs(10);

/// A connection that sends the client's token.
pub(super) type Connection = InterceptedService<Channel, Credentials>;

/// Arguments of commands that call a node as its clients do.
#[derive(Args, Clone)]
pub(super) struct ClientArgs {
    /// Instance name
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) instance: String,
    /// CA of the node's certificate, if this machine does not trust it anyway
    #[arg(long, value_name = "FILE", env = "WEIR_CA")]
    ca: Option<PathBuf>,
    /// Client certificate
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of the certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// File with a token
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl ClientArgs {
    pub(super) async fn connect(&self, url: &str) -> anyhow::Result<Connection> {
        let mut endpoint = Endpoint::from_shared(url.to_owned())?.connect_timeout(CONNECT_LIMIT);
        if url.starts_with("https://") {
            endpoint = endpoint.tls_config(self.tls()?)?;
        }
        let channel = endpoint.connect().await.map_err(|error| {
            admin_client::explain_connect(url, error.into(), format!("cannot connect to {url}"))
        })?;
        let token = self.token_file.as_deref().map(|file| {
            let token = read(file)?;
            admin_client::bearer(&token)
        });
        let credentials = Credentials::new(token.transpose()?);
        Ok(InterceptedService::new(channel, credentials))
    }

    fn tls(&self) -> anyhow::Result<ClientTlsConfig> {
        let config = admin_client::tls(self.ca.as_deref())?;
        Ok(match self.cert.as_deref().zip(self.key.as_deref()) {
            Some((cert, key)) => config.identity(Identity::from_pem(read(cert)?, read(key)?)),
            None => config,
        })
    }
}

/// Converts the failure of a first call into an error for people. A port with TLS lets a client
/// without it connect, and ends the connection only then.
pub(super) fn explain(url: &str, status: Status) -> anyhow::Error {
    // A status that the node has sent has no source.
    let is_broken = Error::source(&status).is_some();
    let error = admin_client::explain(status);
    match is_broken && !url.starts_with("https://") {
        true => error.context(format!(
            "{url} has ended the connection; if it speaks TLS, use https://"
        )),
        false => error,
    }
}
