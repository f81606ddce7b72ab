//! The secrets with which a node identifies itself to an upstream.

use std::{fs, path::Path};

use anyhow::{Context, ensure};
use http::HeaderValue;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use weir_auth::tls::read_identity;
use weir_core::text_file;
use weir_net::{outbound::TlsClient, pem::parse_cas, token::clean_token};
use weir_state::upstreams::Upstream;

/// Longest token. Servers limit all headers together to about as much.
const TOKEN_BYTES: usize = 8 << 10;

/// Contents of the files that an upstream's configuration names. It has no `Debug`, on purpose.
pub(super) struct Credentials {
    token: Option<String>,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl Credentials {
    /// Blocks to read the files.
    pub(super) fn read(config: &Upstream) -> anyhow::Result<Self> {
        let token = config.token_file.as_deref().map(|path| {
            let token = read_token(path);
            token.with_context(|| format!("cannot use the token file {path}"))
        });
        let identity = config.cert_file.as_deref().map(|certificate| {
            let key = config.key_file.as_deref().unwrap_or(certificate);
            for path in [certificate, key] {
                check_regular(path).with_context(|| format!("cannot read {path}"))?;
            }
            anyhow::Ok(read_identity(Path::new(certificate), Path::new(key))?)
        });
        Ok(Self {
            token: token.transpose()?,
            identity: identity.transpose()?,
        })
    }

    pub(super) fn authorization(&self) -> Option<HeaderValue> {
        let token = self.token.as_ref()?;
        let mut value = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
        value.set_sensitive(true);
        Some(value)
    }

    /// Removes the token from an upstream's error message, which may quote it.
    pub(super) fn redact(&self, message: &str) -> String {
        match &self.token {
            Some(token) => message.replace(token, "[token]"),
            None => message.into(),
        }
    }

    /// The client certificate and its issuers.
    pub(super) fn chain(&self) -> Option<&[CertificateDer<'static>]> {
        self.identity.as_ref().map(|(chain, _)| &chain[..])
    }

    /// A TLS client for HTTP/2. Without a `ca`, it blocks to read those of the system.
    pub(super) fn tls_client(&self, ca: Option<&str>) -> anyhow::Result<TlsClient> {
        let identity = self.identity.as_ref();
        let identity = identity.map(|(chain, key)| (chain.clone(), key.clone_key()));
        TlsClient::http2(parse_cas(ca)?, identity)
    }
}

/// Opening a pipe would block a thread forever.
fn check_regular(path: &str) -> anyhow::Result<()> {
    ensure!(fs::metadata(path)?.is_file(), "it is not a regular file");
    Ok(())
}

fn read_token(path: &str) -> anyhow::Result<String> {
    check_regular(path)?;
    parse_token(&text_file::read(Path::new(path))?)
}

/// Accepts one word only, so that a wrong path cannot send a key or a configuration file away.
fn parse_token(text: &str) -> anyhow::Result<String> {
    let token = clean_token(text)?;
    ensure!(
        token.len() <= TOKEN_BYTES && !token.contains(' '),
        "expected one word of at most {TOKEN_BYTES} characters"
    );
    Ok(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_word_however_it_was_saved() {
        for text in ["s3cret", " s3cret\r\n\r\n", "Bearer s3cret\n", "\"s3cret\""] {
            assert_eq!(parse_token(text).unwrap(), "s3cret");
        }
        for text in [
            "\n",
            "s3cret\nb",
            "s3cret b",
            "s3creté",
            &"s3cret".repeat(2_000),
        ] {
            let error = parse_token(text).unwrap_err().to_string();
            assert!(!error.contains("s3cret"), "{error}");
        }
    }
}
