//! The settings of a client, independent of its build tool, and quoting for file formats.

use clap::ValueEnum;
use serde::Serialize;
use weir_auth::access::Permission;
use weir_core::types::printable::shell_word;

/// Default directory of a client's CA, token and certificate files.
pub const DEFAULT_DIR: &str = "~/.config/weir";

/// Credential directory relative to the workspace, for tools that cannot refer to the home
/// directory.
pub const WORKSPACE_DIR: &str = ".weir";

/// Default port of `weir proxy`, and the variable in which it gives its address to a command.
pub const PROXY_PORT: u16 = 8978;
pub const PROXY_VARIABLE: &str = "WEIR_PROXY_URL";

pub(crate) const CA: &str = "ca.pem";
pub(crate) const TOKEN: &str = "token";
pub(crate) const CERTIFICATE: &str = "client.crt";
pub(crate) const KEY: &str = "client.key";
/// Name of the PEM file that contains both the client certificate and its key.
pub(crate) const IDENTITY_PEM: &str = "client.pem";
/// Name of the Java key store that contains the client certificate and its key.
pub(crate) const IDENTITY_PKCS12: &str = "client.p12";

/// Whether a client only reads from the cache or also pushes to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    ReadOnly,
    Push,
}

/// How a client authenticates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Auth {
    None,
    Token,
    Certificate,
}

/// A second server in BuildStream's configuration. It never gets the client's credentials.
#[derive(Clone, Debug)]
pub enum OtherServer {
    /// The URL of the server that stores the refs.
    Index(String),
    /// The URL of the server that stores the blobs.
    Storage(String),
}

/// Everything that a printed configuration depends on.
#[derive(Clone, Debug)]
pub struct Client {
    /// URL of the server: `http://` or `https://`, a host and a port.
    pub url: String,
    /// `true` if the client needs the file `CA` to trust the server.
    pub private_ca: bool,
    pub role: Role,
    pub auth: Auth,
    /// The instance name, or the space of the key-value cache. Empty for the default.
    pub instance: String,
    /// The directory of the credential files. It may start with `~/`.
    pub dir: String,
    pub other: Option<OtherServer>,
    /// The URL of the buildbox-casd that executes the builds of BuildStream.
    pub executor: Option<String>,
    /// The permission of a client without credentials in the instance.
    pub anonymous: Option<Permission>,
    /// `true` if the URL is that of `weir proxy`, which has the credentials and chooses the node.
    pub is_proxied: bool,
}

impl Client {
    /// Returns the settings of a client of `weir proxy`.
    pub fn of_proxy(url: String, role: Role, instance: String) -> Self {
        Self {
            url,
            private_ca: false,
            role,
            auth: Auth::None,
            instance,
            dir: DEFAULT_DIR.to_owned(),
            other: None,
            executor: None,
            // The cache is not asked, so assume that it has a public from which to keep sources.
            anonymous: Some(Permission::Pull),
            is_proxied: true,
        }
    }

    pub fn has_tls(&self) -> bool {
        self.url.starts_with("https://")
    }

    pub(crate) fn pushes(&self) -> bool {
        self.role == Role::Push
    }

    /// Returns the host and port of the URL.
    pub(crate) fn address(&self) -> &str {
        let url = &self.url;
        url.split_once("://").map_or(url, |(_, address)| address)
    }

    /// Returns the host of the URL. An IPv6 address keeps its brackets.
    pub fn host(&self) -> &str {
        let address = self.address();
        address.rsplit_once(':').map_or(address, |(host, _)| host)
    }

    /// Returns the URL with the scheme `grpc` or `grpcs`.
    pub(crate) fn grpc_url(&self) -> String {
        self.url.replacen("http", "grpc", 1)
    }

    /// Returns the path of a credential file.
    pub(crate) fn file(&self, name: &str) -> String {
        format!("{}/{name}", self.dir)
    }

    /// Returns the path of a credential file, with a leading `~` replaced by `home`, a tool's own
    /// notation for the home directory.
    pub(crate) fn file_with_home(&self, name: &str, home: &str) -> String {
        let path = self.file(name);
        match path.strip_prefix("~/") {
            Some(below) => format!("{home}/{below}"),
            None => path,
        }
    }

    /// Returns the path of a credential file, quoted as one shell word.
    pub(crate) fn shell_file(&self, name: &str) -> String {
        let path = self.file(name);
        match path.strip_prefix("~/") {
            Some(below) => format!("\"$HOME\"/{}", shell_word(below)),
            None => shell_word(&path),
        }
    }
}

/// Returns `text` as a double-quoted string that is valid in JSON, YAML and TOML.
pub(crate) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Returns a path as a YAML string, quoted only if it contains special characters.
pub(crate) fn yaml_path(path: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./~".contains(c);
    if path.chars().all(is_plain) {
        path.to_owned()
    } else {
        quoted(path)
    }
}
