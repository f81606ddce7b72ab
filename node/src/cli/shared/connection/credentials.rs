//! The credential options of all commands that call a node.

use std::{
    env,
    ffi::{OsStr, OsString},
    path::Path,
    sync::Arc,
};

use anyhow::{Context, ensure};
use clap::Args;
use rustls::{ClientConfig, pki_types::CertificateDer};
use weir_auth::tls::read_identity;
use weir_core::text_file;
use weir_net::{outbound::TlsClient, pem::read_cas, token::clean_token};

/// The last heading in the help of a command, above the options that choose a node and credentials.
pub(super) const HEADING: &str = "Connection";

/// An empty value counts as unset, because CI systems expand a missing secret to that.
#[derive(Args, Clone, Default)]
pub struct CredentialArgs {
    /// CA of the node's certificate, if this machine does not trust it already; implies TLS
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "WEIR_CA")]
    ca: Option<OsString>,

    /// Access token (other users can see it in `ps`: prefer the variable or --token-file)
    #[arg(
        long,
        global = true, help_heading = HEADING,
        value_name = "TOKEN",
        env = "WEIR_TOKEN",
        hide_env_values = true
    )]
    token: Option<String>,

    /// File with an access token
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "WEIR_TOKEN_FILE")]
    token_file: Option<OsString>,

    /// Client certificate; implies TLS
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "WEIR_CERT")]
    cert: Option<OsString>,

    /// Private key of the client certificate, if it has a file of its own
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "WEIR_KEY")]
    key: Option<OsString>,
}

fn path(value: &Option<OsString>) -> Option<&Path> {
    let value = value.as_deref().filter(|value| !value.is_empty());
    value.map(Path::new)
}

fn is_value_of(variable: &str, value: impl AsRef<OsStr>) -> bool {
    env::var_os(variable).is_some_and(|set| set == value.as_ref())
}

impl CredentialArgs {
    /// Returns the token and the token file that apply. An option takes precedence over a variable;
    /// otherwise a token takes precedence over a file.
    fn token_sources(&self) -> (Option<&str>, Option<&Path>) {
        let token = self.token.as_deref().filter(|text| !text.trim().is_empty());
        let file = path(&self.token_file).filter(|file| {
            token.is_none_or(|token| {
                is_value_of("WEIR_TOKEN", token) && !is_value_of("WEIR_TOKEN_FILE", file)
            })
        });
        (token, file)
    }

    /// Returns the file that `WEIR_TOKEN_FILE` names, if the token comes from there.
    pub(crate) fn inherited_token_file(&self) -> Option<&Path> {
        let (_, file) = self.token_sources();
        file.filter(|file| is_value_of("WEIR_TOKEN_FILE", file))
    }

    pub(crate) fn token(&self) -> anyhow::Result<Option<String>> {
        let (token, file) = self.token_sources();
        let Some(file) = file else {
            return token.map(clean_token).transpose();
        };
        let name = file.display();
        let text = text_file::read(file).with_context(|| format!("cannot read {name}"))?;
        if text.trim().is_empty() && is_value_of("WEIR_TOKEN_FILE", file) {
            return Ok(None);
        }
        let token = clean_token(&text).with_context(|| format!("cannot use {name}"))?;
        Ok(Some(token))
    }

    /// Returns these credentials without the token, for calls that need no permission.
    pub(crate) fn without_token(&self) -> Self {
        Self {
            token: None,
            token_file: None,
            ..self.clone()
        }
    }

    /// Returns credentials with only the CA, for calls that find out what anonymous clients may do.
    pub(crate) fn anonymous(&self) -> Self {
        Self {
            ca: self.ca.clone(),
            ..Self::default()
        }
    }

    pub(crate) fn has_ca(&self) -> bool {
        path(&self.ca).is_some()
    }

    /// Returns `true` if an option is given that applies only to TLS.
    pub(crate) fn implies_tls(&self) -> bool {
        self.has_ca() || self.has_certificate()
    }

    pub(crate) fn has_certificate(&self) -> bool {
        path(&self.cert).is_some()
    }

    /// Reads the CA and the client certificate.
    pub(super) fn tls(&self) -> anyhow::Result<Arc<ClientConfig>> {
        let cas = path(&self.ca).map(read_ca).transpose()?;
        let identity = |cert| read_identity(cert, path(&self.key).unwrap_or(cert));
        let identity = path(&self.cert).map(identity).transpose()?;
        Ok(TlsClient::http2(cas.unwrap_or_default(), identity)?.config())
    }

    /// Rejects `--key` without `--cert`. `WEIR_KEY` alone is accepted, because it may be set for
    /// something else.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let key = path(&self.key).filter(|key| !is_value_of("WEIR_KEY", key));
        ensure!(
            key.is_none() || self.has_certificate(),
            "--key is the private key of a client certificate, and needs --cert"
        );
        Ok(())
    }
}

/// Reads the CA certificates. Rejects a file with a private key: the `ca.pem` of a data directory
/// would otherwise work, and people would distribute it.
fn read_ca(ca: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    ensure!(
        !text_file::read(ca).is_ok_and(|text| text.contains("PRIVATE KEY-----")),
        "{} holds a private key: give it to no client. For --ca, save what `weir client-config \
         --print-ca` prints, or use the ca.pem of `weir certs`",
        ca.display()
    );
    Ok(read_cas(ca)?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weir_auth::tls::ClusterCa;

    use super::*;

    #[test]
    fn a_ca_with_its_private_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        let ca = ClusterCa::create().unwrap();
        ca.write(&file).unwrap();
        let error = read_ca(&file).unwrap_err().to_string();
        assert!(error.contains("client-config --print-ca"), "{error}");
        fs::write(&file, ca.public_pem()).unwrap();
        assert_eq!(read_ca(&file).unwrap().len(), 1);
    }
}
