//! The supported build tools: what each can do, and the comment that introduces its
//! configuration.

use anyhow::ensure;
use clap::ValueEnum;
use serde::Serialize;
use weir_auth::access::{Permission, SPACES};
use weir_core::types::printable::shell_word;

use super::{
    buildstream,
    client::{Auth, CA, CERTIFICATE, Client, IDENTITY_PEM, IDENTITY_PKCS12, KEY, Role, TOKEN},
    distribution_tools::{self, NIX_PUBLIC_KEY, NIX_SECRET_KEY},
    grpc_tools, key_value_tools, limits,
};

/// A build tool that can use the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum Tool {
    /// BuildStream 2
    #[default]
    #[value(name = "bst")]
    BuildStream,
    /// Bazel 8.6 and later
    Bazel,
    /// Bazel 7 to 8.5
    Bazel7,
    Buck2,
    Recc,
    Pants,
    /// moon's workspace.yml. With --read-only, --push or --auth, the same as moon-env
    Moon,
    /// Environment variables for moon
    MoonEnv,
    Ccache,
    Sccache,
    Gradle,
    /// Turborepo
    Turbo,
    Nx,
    /// A binary cache for Nix
    Nix,
    /// A mirror of BitBake's shared state
    Yocto,
}

/// A generated configuration with instructions for using it. `--json` prints this structure.
#[derive(Serialize)]
pub struct Output {
    tool: String,
    url: String,
    role: Role,
    auth: Auth,
    /// Where to paste `config`.
    destination: &'static str,
    /// Files, variables and programs that `config` requires on the client machine.
    pub needs: Vec<Need>,
    pub config: String,
}

/// A file, environment variable or program that a configuration needs.
#[derive(Serialize)]
pub struct Need {
    kind: &'static str,
    pub name: String,
    description: String,
}

impl Tool {
    /// Returns the tool's configuration for a client that has passed [`check`](Self::check).
    pub fn output(self, client: &Client) -> Output {
        let space = || key_value_tools::space_url(client, &self.space(&client.instance));
        let body = match self {
            Self::BuildStream => {
                buildstream::config(client) + &buildstream::remote_execution(client)
            }
            Self::Bazel => grpc_tools::bazel(client) + grpc_tools::BAZEL_FALLBACK,
            Self::Bazel7 => grpc_tools::bazel(client) + grpc_tools::BAZEL_7_FALLBACK,
            Self::Buck2 => grpc_tools::buck2(client),
            Self::Recc => grpc_tools::recc(client),
            Self::Pants => grpc_tools::pants(client),
            Self::Moon => grpc_tools::moon(client),
            Self::MoonEnv => grpc_tools::moon_environment(client),
            Self::Ccache => key_value_tools::ccache(client, &space()),
            Self::Sccache => key_value_tools::sccache(client, &space()),
            Self::Gradle => key_value_tools::gradle(client, &space()),
            Self::Turbo => key_value_tools::turbo(client, &space()),
            Self::Nx => key_value_tools::nx(client, &space()),
            Self::Nix => distribution_tools::nix(client, &space()),
            Self::Yocto => distribution_tools::yocto(client, &space()),
        };
        let needs = self.needs(client);
        Output {
            tool: self.name(),
            url: client.url.clone(),
            role: client.role,
            auth: client.auth,
            destination: self.destination(),
            config: self.header(client, &needs) + &body,
            needs,
        }
    }

    /// Rejects settings that the tool cannot work with.
    pub fn check(self, client: &Client) -> anyhow::Result<()> {
        let name = self.name();
        let url = &client.url;
        ensure!(
            client.other.is_none() || self == Self::BuildStream,
            "--index and --storage are for BuildStream: other tools have no refs"
        );
        ensure!(
            client.executor.is_none() || self == Self::BuildStream,
            "--executor is for BuildStream"
        );
        ensure!(
            !client
                .executor
                .as_ref()
                .is_some_and(|executor| executor.starts_with("https:")),
            "--executor: buildbox-casd has no TLS; expected http://HOST:PORT or unix:PATH"
        );
        ensure!(
            !(self.uses_spaces() && client.instance.contains('/')),
            "--instance: {name} uses a space of the key-value cache, whose name cannot have a slash; \
             in a space with a fallback, write ~ instead"
        );
        match client.auth {
            Auth::None => {}
            Auth::Token => {
                ensure!(
                    client.has_tls() || !self.reads_token_file(),
                    "{name} sends a token only over TLS, and {url} is plain text: set tls.names \
                     on the node"
                );
                ensure!(
                    !(self.is_bazel() && client.host().starts_with('[')),
                    "Bazel cannot restrict a token to an IPv6 address: give a host name with --url"
                );
            }
            Auth::Certificate => {
                ensure!(
                    self.supports_certificates(),
                    "{name} cannot send a client certificate: use --auth token"
                );
                ensure!(
                    client.has_tls(),
                    "a client certificate needs TLS, and {url} is plain text: set tls.names and \
                     tls.client_ca on the node"
                );
            }
        }
        Ok(())
    }

    /// Returns the authentication method that a client needs.
    pub fn needed_auth(self, client: &Client) -> Auth {
        let needed = match client.role {
            Role::ReadOnly => Permission::Pull,
            Role::Push => Permission::Push,
        };
        let sends_token = client.has_tls() || !self.reads_token_file();
        if client.anonymous < Some(needed) && sends_token {
            Auth::Token
        } else {
            Auth::None
        }
    }

    /// Returns the instance name that access rules are matched against, given the value of
    /// `--instance`.
    pub fn instance(self, given: &str) -> String {
        match self {
            _ if self.uses_spaces() => format!("{SPACES}/{}", self.space(given)),
            Self::Moon | Self::MoonEnv if given.is_empty() => "moon-outputs".to_owned(),
            _ => given.to_owned(),
        }
    }

    /// `true` if the tool's configuration can refer to the home directory.
    pub fn expands_home(self) -> bool {
        !self.is_bazel() && self != Self::Moon
    }

    /// `true` for the tools based on BuildBox, which read a token from a file and send it only
    /// over TLS. All others accept it in `WEIR_TOKEN`.
    fn reads_token_file(self) -> bool {
        matches!(self, Self::BuildStream | Self::Recc)
    }

    fn supports_certificates(self) -> bool {
        !self.uses_spaces() || self == Self::Gradle
    }

    pub(crate) fn uses_spaces(self) -> bool {
        matches!(
            self,
            Self::Ccache
                | Self::Sccache
                | Self::Gradle
                | Self::Turbo
                | Self::Nx
                | Self::Nix
                | Self::Yocto
        )
    }

    pub fn is_bazel(self) -> bool {
        matches!(self, Self::Bazel | Self::Bazel7)
    }

    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value().expect("no tool is skipped");
        value.get_name().to_owned()
    }

    fn space(self, given: &str) -> String {
        match given {
            "" => self.name(),
            given => given.to_owned(),
        }
    }

    fn destination(self) -> &'static str {
        match self {
            Self::BuildStream => "~/.config/buildstream.conf",
            Self::Bazel | Self::Bazel7 => ".bazelrc",
            Self::Buck2 => ".buckconfig",
            Self::Pants => ".pants.rc",
            Self::Moon => ".moon/workspace.yml",
            Self::Ccache => "~/.config/ccache/ccache.conf",
            Self::Gradle => "settings.gradle.kts",
            Self::Yocto => "conf/local.conf",
            Self::Recc | Self::MoonEnv | Self::Sccache | Self::Turbo | Self::Nx | Self::Nix => {
                "the shell that runs the build"
            }
        }
    }

    fn needs(self, client: &Client) -> Vec<Need> {
        let need = |kind, name, description: &str| Need {
            kind,
            name,
            description: description.to_owned(),
        };
        let file = |name, description| need("file", client.file(name), description);
        let mut needs = Vec::new();
        // With a client certificate, moon needs the server's CA even if that is a public one.
        let is_moon_mtls = self == Self::MoonEnv && client.auth == Auth::Certificate;
        if is_moon_mtls || (client.private_ca && self != Self::Ccache) {
            let source = "the server's CA (with tls.names: weir client-config --print-ca)";
            needs.push(file(CA, source));
        }
        match (client.auth, self) {
            (Auth::None, _) => {}
            (Auth::Token, _) if self.reads_token_file() => needs.push(file(TOKEN, "the token")),
            (Auth::Token, _) => {
                let or_file = |text: &str| {
                    format!("the token. To renew it during a build, leave this unset and {text}")
                };
                let description = match self {
                    Self::Bazel | Self::Bazel7 => or_file("name its file in WEIR_TOKEN_FILE"),
                    Self::Nix | Self::Yocto => {
                        or_file(&format!("use the file {}", client.file(TOKEN)))
                    }
                    _ => "the token".to_owned(),
                };
                needs.push(need("variable", "WEIR_TOKEN".into(), &description));
                if self.is_bazel() {
                    let purpose = "on the PATH, as the credential helper";
                    needs.push(need("program", "weir".into(), purpose));
                }
            }
            (Auth::Certificate, Self::Buck2) => {
                needs.push(file(IDENTITY_PEM, "the client certificate and its key"));
            }
            (Auth::Certificate, Self::Gradle) => {
                needs.push(file(IDENTITY_PKCS12, "the client certificate and its key"));
            }
            (Auth::Certificate, _) => {
                needs.push(file(CERTIFICATE, "the client certificate"));
                needs.push(file(KEY, "its private key"));
            }
        }
        if self == Self::Nix {
            needs.push(file(NIX_PUBLIC_KEY, "the public key that verifies paths"));
            needs.extend(
                client
                    .pushes()
                    .then(|| file(NIX_SECRET_KEY, "the key that signs them")),
            );
        }
        needs
    }

    /// Returns the `weir doctor` command that tests the connection with the configuration's
    /// credential files.
    fn doctor(self, client: &Client, needs: &[Need]) -> String {
        let mut words = vec!["weir doctor".to_owned(), shell_word(&client.url)];
        let instance = self.instance(&client.instance);
        if !instance.is_empty() {
            words.push(format!("--instance={}", shell_word(&instance)));
        }
        for (flag, file) in [
            ("--ca", CA),
            ("--token-file", TOKEN),
            ("--cert", CERTIFICATE),
            ("--key", KEY),
            ("--cert", IDENTITY_PEM),
        ] {
            if needs.iter().any(|need| need.name == client.file(file)) {
                words.push(format!("{flag} {}", client.shell_file(file)));
            }
        }
        words.extend(client.pushes().then(|| "--push".into()));
        words.join(" ")
    }

    fn header(self, client: &Client, needs: &[Need]) -> String {
        let role = match client.role {
            Role::ReadOnly => "read-only",
            Role::Push => "read and write",
        };
        let destination = self.destination();
        let mut lines = vec![format!("Weir cache, {role}. Paste into {destination}")];
        for need in needs {
            lines.push(format!("Needs {}: {}", need.name, need.description));
        }
        if client.has_tls() && !client.private_ca {
            lines.push(
                "If the server's certificate is from a private CA, print this again with \
                 --private-ca."
                    .into(),
            );
        }
        if !client.has_tls() && client.auth == Auth::Token {
            lines
                .push("Warning: this address has no TLS, so the token is sent unencrypted.".into());
        }
        if client.is_proxied {
            lines.push("Needs `weir proxy` to run on this machine.".into());
        } else if !client.has_tls() && client.pushes() {
            lines.push("Pushes from other machines need TLS or tls.allow_insecure_push.".into());
        }
        lines.extend(limits::of(self, client).into_iter().map(String::from));
        lines.push(format!(
            "To test the connection: {}",
            self.doctor(client, needs)
        ));
        let mark = if self == Self::Gradle { "//" } else { "#" };
        let lines = lines.iter().map(|line| format!("{mark} {line}\n"));
        lines.collect()
    }
}
