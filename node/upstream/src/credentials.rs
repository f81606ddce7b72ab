//! The secrets with which a node authenticates to an upstream.

use std::{fs, path::Path};

use anyhow::{Context, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use http::{HeaderName, HeaderValue, header::AUTHORIZATION};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use weir_auth::tls::read_identity;
use weir_core::text_file;
use weir_metadata::upstreams::Upstream;
use weir_net::{outbound::TlsClient, pem::parse_cas, token::clean_token};

/// Maximum length of a token in bytes. Servers limit all headers together to about this much.
const TOKEN_BYTES: usize = 8 << 10;

/// Prefixes of header names that the protocols use, and that therefore cannot carry a token.
const RESERVED_HEADERS: [&str; 6] = [
    "grpc-",
    "content-",
    "host",
    "connection",
    "transfer-",
    "weir-",
];

/// The contents of the credential files in an upstream's configuration. It deliberately does not
/// implement `Debug`.
pub(super) struct Credentials {
    token: Option<Token>,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

/// The authentication header that a token file specifies.
struct Token {
    name: HeaderName,
    value: HeaderValue,
    /// The secret parts of the file and of the header value, which are redacted from error
    /// messages.
    secrets: Vec<String>,
}

impl Credentials {
    /// Reads the token and certificate files. Blocks.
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

    pub(super) fn header(&self) -> Option<(&HeaderName, &HeaderValue)> {
        self.token.as_ref().map(|token| (&token.name, &token.value))
    }

    /// Removes the token from an upstream's error message, which may quote it.
    pub(super) fn redact(&self, message: &str) -> String {
        let secrets = self.token.iter().flat_map(|token| &token.secrets);
        secrets.fold(message.into(), |text: String, value| {
            text.replace(value, "[token]")
        })
    }

    /// Returns the client certificate and its issuers.
    pub(super) fn chain(&self) -> Option<&[CertificateDer<'static>]> {
        self.identity.as_ref().map(|(chain, _)| &chain[..])
    }

    /// Builds a TLS client for HTTP/2. If `ca` is `None`, it blocks to read the system's CAs.
    pub(super) fn tls_client(&self, ca: Option<&str>) -> anyhow::Result<TlsClient> {
        let identity = self.identity.as_ref();
        let identity = identity.map(|(chain, key)| (chain.clone(), key.clone_key()));
        TlsClient::http2(parse_cas(ca)?, identity)
    }
}

/// Fails unless `path` is a regular file, because opening a pipe would block a thread forever.
fn check_regular(path: &str) -> anyhow::Result<()> {
    ensure!(fs::metadata(path)?.is_file(), "it is not a regular file");
    Ok(())
}

fn read_token(path: &str) -> anyhow::Result<Token> {
    check_regular(path)?;
    parse_token(&text_file::read(Path::new(path))?)
}

/// Parses `TOKEN`, `Basic USER:PASSWORD`, `Basic BASE64` or `HEADER: VALUE`. The parser is strict,
/// so that a wrong path cannot leak a key or a configuration file to the upstream.
fn parse_token(text: &str) -> anyhow::Result<Token> {
    const EXPECTED: &str = "expected a token of one word, `Basic USER:PASSWORD` or `HEADER: VALUE`";
    let line = clean_token(text)?;
    ensure!(
        line.len() <= TOKEN_BYTES,
        "it has more than {TOKEN_BYTES} characters"
    );
    let (name, value) = match line
        .split_once(": ")
        .filter(|(name, _)| !name.contains(' '))
    {
        Some((name, value)) => (
            name.parse().ok().context(EXPECTED)?,
            value.trim().to_owned(),
        ),
        None if line.contains(' ') => (AUTHORIZATION, line),
        None => (AUTHORIZATION, format!("Bearer {line}")),
    };
    let is_reserved = RESERVED_HEADERS
        .iter()
        .any(|header| name.as_str().starts_with(header));
    ensure!(
        !is_reserved && name != "te",
        "this header cannot carry a token"
    );
    let (scheme, secret) = value.split_once(' ').unwrap_or(("", &value));
    let secret = secret.trim_start();
    let (value, secrets) = match (&*scheme.to_ascii_lowercase(), secret.split_once(':')) {
        ("basic", Some((_, password))) => {
            let encoded = BASE64_STANDARD.encode(secret);
            (format!("Basic {encoded}"), vec![encoded, password.into()])
        }
        ("" | "basic" | "bearer", _) if !secret.contains(' ') => {
            (format!("{scheme} {secret}"), vec![secret.into()])
        }
        _ => anyhow::bail!(EXPECTED),
    };
    let mut value = HeaderValue::from_str(value.trim()).ok().context(EXPECTED)?;
    value.set_sensitive(true);
    let secrets = secrets
        .into_iter()
        .filter(|secret| !secret.is_empty())
        .collect();
    Ok(Token {
        name,
        value,
        secrets,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_file_becomes_a_header_however_it_was_saved() {
        let bearer = "authorization: Bearer s3cret";
        let basic = "authorization: Basic Y2k6czMgY3JldA==";
        for (text, expected) in [
            ("s3cret", bearer),
            (" s3cret\r\n\r\n", bearer),
            ("Bearer s3cret\n", bearer),
            ("Authorization: Bearer  s3cret", bearer),
            ("ci:s3cret", "authorization: Bearer ci:s3cret"),
            ("basic ci:s3 cret\r\n", basic),
            ("Basic Y2k6czMgY3JldA==", basic),
            ("Authorization: Basic ci:s3 cret", basic),
            ("X-Api-Key:  s3cret\n", "x-api-key: s3cret"),
        ] {
            let token = parse_token(text).unwrap();
            let header = format!("{}: {}", token.name, token.value.to_str().unwrap());
            assert_eq!(header, expected);
            let token = Some(token);
            let identity = None;
            assert!(
                Credentials { token, identity }
                    .redact(&header)
                    .ends_with(" [token]")
            );
        }
    }

    #[test]
    fn other_files_are_rejected_without_being_quoted() {
        for text in [
            "\n",
            "s3cret\nb",
            "s3cret b",
            "\"s3cret\"",
            "s3creté",
            "key: s3cret and more",
            "s3cret(1): b",
            "grpc-timeout: s3cret",
            &"s3cret".repeat(2_000),
        ] {
            let error = parse_token(text).err().unwrap().to_string();
            assert!(!error.contains("s3cret"), "{error}");
        }
    }
}
