//! The credential options of all commands that call a node.

use std::{env, ffi::OsString, fs, path::Path, sync::Arc};

use anyhow::{Context, ensure};
use clap::{ArgMatches, Args, Command, FromArgMatches, parser::ValueSource};
use rustls::{ClientConfig, pki_types::CertificateDer};
use weir_auth::tls::read_identity;
use weir_core::text_file;
use weir_net::{outbound::TlsClient, pem::read_cas, token::clean_token};

use super::address::{Address, Endpoint, Scheme};
use crate::cli::shared::terminal::warn_once;

/// The last heading in the help of a command, above the options that choose a node and credentials.
pub(super) const HEADING: &str = "Connection";

/// The variable that names the cache to which the credentials in other variables belong.
pub(super) const NODE_VARIABLE: &str = "WEIR_NODE";

/// The credential options of a command, and which of them come from variables.
#[derive(Clone, Default)]
pub struct CredentialArgs {
    options: Options,
    inherited: Inherited,
    /// `true` once the credentials that are for another cache have been removed.
    is_bound: bool,
}

#[derive(Clone, Copy, Default)]
struct Inherited {
    token: bool,
    token_file: bool,
    cert: bool,
    key: bool,
}

// An empty value counts as unset, because CI systems expand a missing secret to that.
#[derive(Args, Clone, Default)]
#[group(skip)]
struct Options {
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

impl Args for CredentialArgs {
    fn augment_args(command: Command) -> Command {
        Options::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Options::augment_args_for_update(command)
    }
}

impl FromArgMatches for CredentialArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_inherited = |id| matches.value_source(id) == Some(ValueSource::EnvVariable);
        Ok(Self {
            options: Options::from_arg_matches(matches)?,
            inherited: Inherited {
                token: is_inherited("token"),
                token_file: is_inherited("token_file"),
                cert: is_inherited("cert"),
                key: is_inherited("key"),
            },
            is_bound: false,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Returns the reason why the credentials in variables are not for `endpoint`, if they are not.
pub(crate) fn reason_to_withhold(endpoint: &Endpoint) -> Option<String> {
    let own = env::var(NODE_VARIABLE)
        .ok()
        .filter(|var| !var.trim().is_empty());
    withholding(own.map(Address::from).as_ref(), endpoint)
}

fn withholding(own: Option<&Address>, endpoint: &Endpoint) -> Option<String> {
    let parsed = own.and_then(|address| address.parse(0).ok());
    let is_own_host = parsed
        .as_ref()
        .is_some_and(|parsed| parsed.has_host_of(endpoint));
    let is_exposed = endpoint.scheme == Scheme::Plain && !endpoint.is_loopback();
    match own {
        Some(own) if !is_own_host => Some(format!("they belong to {own} ({NODE_VARIABLE})")),
        _ if is_exposed && parsed.is_none_or(|endpoint| endpoint.scheme != Scheme::Plain) => Some(
            format!("it has no TLS, and {NODE_VARIABLE} does not name it with http://"),
        ),
        _ => None,
    }
}

impl CredentialArgs {
    /// Returns the credentials that may go to `endpoint`. They then also apply
    /// to the addresses that this cache reports for its members.
    pub(crate) fn for_endpoint(&self, endpoint: &Endpoint) -> Self {
        let mut options = self.options.clone();
        if let Some(reason) = reason_to_withhold(endpoint).filter(|_| !self.is_bound) {
            let Inherited {
                token,
                token_file,
                cert,
                key,
            } = self.inherited;
            options.key.take_if(|_| key && cert);
            let withheld = [
                options.token.take_if(|_| token).map(OsString::from),
                options.token_file.take_if(|_| token_file),
                options.cert.take_if(|_| cert),
            ];
            let has_others =
                options.token.is_some() || options.token_file.is_some() || options.cert.is_some();
            if !has_others && withheld.iter().any(|string| path(string).is_some()) {
                warn_once(&format!(
                    "the credentials in variables are not sent to {endpoint}, because {reason}; \
                     name others with --token-file or --cert"
                ));
            }
        }
        Self {
            options,
            inherited: self.inherited,
            is_bound: true,
        }
    }

    /// Returns the token and the token file that apply. An option takes precedence over a variable;
    /// otherwise a token takes precedence over a file.
    fn token_sources(&self) -> (Option<&str>, Option<&Path>) {
        let token = self
            .options
            .token
            .as_deref()
            .filter(|text| !text.trim().is_empty());
        let prefers_file = token.is_none() || (self.inherited.token && !self.inherited.token_file);
        (
            token,
            path(&self.options.token_file).filter(|_| prefers_file),
        )
    }

    /// Returns the file that `WEIR_TOKEN_FILE` names, if the token comes from there.
    pub(crate) fn inherited_token_file(&self) -> Option<&Path> {
        let (_, file) = self.token_sources();
        file.filter(|_| self.inherited.token_file)
    }

    /// Returns a complaint about each file that Weir reads, but a build tool would not. Build tools
    /// take the bytes of a file as they are.
    pub(crate) fn unusable_files(&self) -> Vec<String> {
        // A pipe can be read only once.
        let bytes = |file: &Path| file.is_file().then(|| fs::read(file).ok()).flatten();
        let mut complaints = Vec::new();
        if let (_, Some(file)) = self.token_sources()
            && let Some(bytes) = bytes(file)
            && let Ok(Some(token)) = self.token()
            && bytes.strip_suffix(b"\n").unwrap_or(&bytes) != token.as_bytes()
        {
            let file = file.display();
            complaints.push(format!(
                "build tools cannot use {file}: it must contain the token alone, in UTF-8 without a \
                 byte order mark or a carriage return"
            ));
        }
        let Options { ca, cert, key, .. } = &self.options;
        for file in [ca, cert, key].into_iter().filter_map(path) {
            let is_plain = |bytes: &[u8]| {
                let mut lines = bytes.split(|byte| *byte == b'\n');
                !bytes.starts_with("\u{feff}".as_bytes())
                    && lines.any(|line| line.starts_with(b"-----BEGIN "))
            };
            if bytes(file).is_some_and(|byte| !is_plain(&byte)) {
                let file = file.display();
                complaints.push(format!(
                    "build tools cannot use {file}: it must be PEM without indentation, in UTF-8 \
                     without a byte order mark"
                ));
            }
        }
        complaints
    }

    pub(crate) fn token(&self) -> anyhow::Result<Option<String>> {
        let (token, file) = self.token_sources();
        let Some(file) = file else {
            return token.map(clean_token).transpose();
        };
        let name = file.display();
        let text = text_file::read(file).with_context(|| format!("cannot read {name}"))?;
        if text.trim().is_empty() && self.inherited.token_file {
            return Ok(None);
        }
        let token = clean_token(&text).with_context(|| format!("cannot use {name}"))?;
        Ok(Some(token))
    }

    /// Returns these credentials without the token, for calls that need no permission.
    pub(crate) fn without_token(&self) -> Self {
        let mut credentials = self.clone();
        (credentials.options.token, credentials.options.token_file) = (None, None);
        credentials
    }

    /// Returns credentials with only the CA, for calls that find out what anonymous clients may do.
    pub(crate) fn anonymous(&self) -> Self {
        let mut credentials = Self::default();
        credentials.options.ca.clone_from(&self.options.ca);
        credentials
    }

    pub(crate) fn has_ca(&self) -> bool {
        path(&self.options.ca).is_some()
    }

    /// Returns `true` if an option is given that applies only to TLS.
    pub(crate) fn implies_tls(&self) -> bool {
        self.has_ca() || self.has_certificate()
    }

    pub(crate) fn has_certificate(&self) -> bool {
        path(&self.options.cert).is_some()
    }

    /// Reads the CA and the client certificate.
    pub(super) fn tls(&self) -> anyhow::Result<Arc<ClientConfig>> {
        let cas = path(&self.options.ca).map(read_ca).transpose()?;
        let identity = |cert| read_identity(cert, path(&self.options.key).unwrap_or(cert));
        let identity = path(&self.options.cert).map(identity).transpose()?;
        Ok(TlsClient::http2(cas.unwrap_or_default(), identity)?.config())
    }

    /// Rejects `--key` without `--cert`. `WEIR_KEY` alone is accepted, because it may be set for
    /// something else.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let key = path(&self.options.key).filter(|_| !self.inherited.key);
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

    #[test]
    fn variables_go_only_to_their_own_host_and_without_tls_only_on_request() {
        for (own, target, is_sent) in [
            (None, "https://a.example", true),
            (None, "a.example", true),
            (None, "http://127.0.0.1:8980", true),
            (None, "http://a.example", false),
            (Some("https://a.example"), "grpcs://A.example.:8980", true),
            (Some("https://a.example"), "https://b.example", false),
            (Some("https://a.example"), "https://a.example.org", false),
            (Some("https://a.example"), "http://a.example", false),
            (Some("https://a.example"), "http://localhost:8978", false),
            (Some("http://a.example:8982"), "http://a.example:8980", true),
            (Some("http://localhost:8982"), "127.0.0.1:8980", true),
            (Some("ftp://a.example"), "https://a.example", false),
        ] {
            let address = |text: &str| Address::from(text.to_owned());
            let reason = withholding(
                own.map(address).as_ref(),
                &address(target).parse(1).unwrap(),
            );
            assert_eq!(reason.is_none(), is_sent, "{own:?} {target}");
        }
    }
}
