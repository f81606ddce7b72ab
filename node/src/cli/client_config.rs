//! `weir client-config`: prints what to paste into the configuration of a build tool.

mod tools;

use std::{fmt::Write, process::ExitCode};

use anyhow::Context;
use clap::Args;

use self::tools::Tool;

use super::{NodeArgs, admin_client, block_on, say};
use crate::service::publish::index_setting;

/// Print the configuration of a build tool for this cluster
///
/// Paste it into the file that it names; for BuildStream that is ~/.config/buildstream.conf. It
/// has the client address of the node given by --node; the address of any other node works as
/// well.
///
/// Blobs and refs of BuildStream may be on different servers. With --storage another server keeps
/// the blobs, and this cluster the refs: for remote execution, which has a storage of
/// its own. With --index another server keeps the refs, and this cluster the blobs.
/// The first lines of the output name the cluster setting that this needs.
///
/// If the cluster has issued the node's certificate itself (tls.names), clients need its CA:
/// save what --print-ca prints in the file that the configuration names.
///
/// Examples:
///   weir client-config
///   weir client-config bazel --instance main >> .bazelrc
///   weir client-config --print-ca > ~/.config/weir/ca.pem
///   weir client-config --node http://cache-1:8982 > ~/.config/buildstream.conf
///   weir client-config --storage http://cas.example:8980
///   weir client-config --index http://cache-1:8980 --storage http://cas.example:8980
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct ClientConfig {
    #[command(flatten)]
    node: NodeArgs,
    /// The build tool
    #[arg(value_name = "TOOL", value_enum, default_value_t)]
    tool: Tool,
    /// Client address of the server that keeps the refs
    #[arg(long, value_name = "URL")]
    index: Option<String>,
    /// Client address of the server that keeps the blobs
    #[arg(long, value_name = "URL")]
    storage: Option<String>,
    /// Instance name that clients use; none by default. For ccache, sccache and Gradle the space
    /// of the key-value cache
    #[arg(long, value_name = "NAME", default_value = "")]
    instance: String,
    /// Print the CA of the cluster's certificates instead
    #[arg(long)]
    print_ca: bool,
}

/// Path at which a client keeps the CA of the cluster's certificates.
const OWN_CA: &str = "~/.config/weir/ca.pem";

/// Off by default in BuildStream, so that the first hiccup would end a pull.
const CONNECTION: &str = "    # From BuildStream 2.5 on.
    connection-config:
      keepalive-time: 60
      retry-limit: 5
      retry-delay: 1000
";

const PUSH: &str = "    push: true\n";

/// BuildStream drops an entry whose push probe fails, for pulls too (docs/adr/0017).
const PULL_ONLY: &str =
    "  # The same without push: pulls go on while the cache cannot take pushes.\n";

/// BuildStream 2.0 to 2.8 crash with a TypeError when the upload of a source is rejected.
const PUSH_SOURCES: &str = "    # With this, BuildStream fails the build when the cache is full:
    # push: true
";

/// The cache servers in a client's configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Servers {
    /// One server for refs and blobs.
    Whole(Server),
    /// One server for refs, another for blobs.
    Split { index: Server, storage: Server },
}

/// A cache server, and what a client needs for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Server {
    pub(super) url: String,
    /// `true` if its certificate is by the CA in ~/.config/weir/ca.pem.
    pub(super) has_own_ca: bool,
    /// `true` if the client has a token in ~/.config/weir/token.
    pub(super) has_token: bool,
}

impl ClientConfig {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if self.print_ca {
            let (_, ca) = block_on(admin_client::status_and_ca(&self.node))??;
            say(ca.with_context(|| {
                let node = &self.node.node;
                format!(
                    "{node} has no certificate by the cluster's CA: set tls.names, and restart \
                     it. With tls.certificate, clients need the CA of that file instead, e.g. \
                     the ca.pem of `weir certs`"
                )
            })?);
            return Ok(ExitCode::SUCCESS);
        }
        let here = || block_on(own(&self.node))?;
        let server = |url: &Option<String>| match url {
            Some(url) => Ok(Server::plain(url.clone())),
            None => here(),
        };
        let config = match (&self.index, &self.storage) {
            (None, None) => self.tool.config(&here()?, &self.instance),
            (index, storage) => {
                anyhow::ensure!(
                    self.tool == Tool::BuildStream,
                    "--index and --storage are for BuildStream: other tools have no refs"
                );
                let (index, storage) = (server(index)?, server(storage)?);
                let hint = match index.has_own_ca {
                    true => self.tool.ca_hint(&index),
                    false => self.tool.ca_hint(&storage),
                };
                let servers = Servers::Split { index, storage };
                hint + &servers.to_buildstream(&self.instance)
            }
        };
        say(config.trim_end());
        Ok(ExitCode::SUCCESS)
    }
}

impl Server {
    /// One that needs no credentials, or such as nobody knows here.
    pub(super) fn plain(url: String) -> Self {
        Self {
            url,
            has_own_ca: false,
            has_token: false,
        }
    }

    fn has_tls(&self) -> bool {
        self.url.starts_with("https")
    }

    /// The section `auth`. With TLS, a token that the client may need is there as a comment.
    fn auth(&self) -> String {
        let token = "access-token: ~/.config/weir/token";
        let hint = "# With a token in a file:";
        let ca = format!("    auth:\n      server-cert: {OWN_CA}\n");
        match (self.has_own_ca, self.has_token) {
            (true, true) => format!("{ca}      {token}\n"),
            (true, false) => format!("{ca}      {hint}\n      # {token}\n"),
            (false, true) => format!("    auth:\n      {token}\n"),
            (false, false) if self.has_tls() => {
                format!("    {hint}\n    # auth:\n    #   {token}\n")
            }
            (false, false) => String::new(),
        }
    }
}

impl Servers {
    /// Renders the configuration for BuildStream 2.
    pub(super) fn to_buildstream(&self, instance: &str) -> String {
        let mut out = String::new();
        let servers = match self {
            Self::Whole(server) => vec![(server, None)],
            Self::Split { index, storage } => {
                let _ = write!(
                    out,
                    "# {} keeps the refs of blobs that {} keeps.\n\
                     # The cluster of the first has to know that, once:\n\
                     #   weir settings set refs.index_only='{}'\n",
                    index.url,
                    storage.url,
                    index_setting(instance)
                );
                vec![(index, Some("index")), (storage, Some("storage"))]
            }
        };
        let entry = |server: &Server, part: Option<&str>, push: &str| {
            let mut entry = format!("  - url: {}\n", server.url);
            if let Some(part) = part {
                let _ = writeln!(entry, "    type: {part}");
            }
            if !instance.is_empty() {
                let _ = writeln!(entry, "    instance-name: {instance:?}");
            }
            entry + push + &server.auth() + CONNECTION
        };
        let entries = |push| -> String {
            let entries = servers.iter().map(|(it, part)| entry(it, *part, push));
            entries.collect()
        };
        // BuildStream probes only the server that keeps the refs.
        let (index, part) = servers[0];
        let _ = write!(
            out,
            "artifacts:\n  servers:\n{}{PULL_ONLY}{}source-caches:\n  servers:\n{}",
            entries(PUSH),
            entry(index, part, ""),
            entries(PUSH_SOURCES),
        );
        out
    }
}

/// The node at an admin address, as its clients see it.
async fn own(admin: &NodeArgs) -> anyhow::Result<Server> {
    let (status, ca) = admin_client::status_and_ca(admin).await?;
    let row = status.nodes.iter().find(|row| row.name == status.seen_by);
    let row = row.with_context(|| format!("{} is no member of its cluster yet", admin.node))?;
    let scheme = match row.certificate_seconds {
        Some(_) => "https",
        None => "http",
    };
    Ok(Server {
        has_own_ca: ca.is_some(),
        ..Server::plain(format!("{scheme}://{}", row.client))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_section_names_every_server_and_a_split_names_the_setting() {
        let server = |url: &str| Server::plain(url.into());
        let one = Servers::Whole(server("http://a:1")).to_buildstream("");
        let entry = |push| format!("  - url: http://a:1\n{push}{CONNECTION}");
        let (push, pull, sources) = (entry(PUSH), entry(""), entry(PUSH_SOURCES));
        assert_eq!(
            one,
            format!(
                "artifacts:\n  servers:\n{push}{PULL_ONLY}{pull}source-caches:\n  servers:\n{sources}"
            )
        );
        let split = Servers::Split {
            index: server("http://a:1"),
            storage: server("http://b:2"),
        };
        let text = split.to_buildstream("main");
        let entry = |url, part, push| {
            format!(
                "  - url: {url}\n    type: {part}\n    instance-name: \"main\"\n{push}{CONNECTION}"
            )
        };
        let both =
            |push| entry("http://a:1", "index", push) + &entry("http://b:2", "storage", push);
        for part in [
            both(PUSH),
            entry("http://a:1", "index", ""),
            both(PUSH_SOURCES),
        ] {
            assert_eq!(text.matches(&part).count(), 1, "{text}");
        }
        assert!(text.contains("refs.index_only='main'"), "{text}");
        assert!(split.to_buildstream("").contains("refs.index_only='*'"));
    }

    #[test]
    fn a_server_names_the_files_that_a_client_needs() {
        let server = Server {
            has_own_ca: true,
            has_token: true,
            ..Server::plain("https://a:1".into())
        };
        let text = Servers::Whole(server).to_buildstream("");
        let expected = "    auth:\n      server-cert: ~/.config/weir/ca.pem\n      \
                        access-token: ~/.config/weir/token\n";
        assert_eq!(text.matches(expected).count(), 3, "{text}");
    }

    #[test]
    fn a_client_without_a_token_is_shown_where_one_goes() {
        for (has_own_ca, lines) in [
            (true, "\n      # access-token: "),
            (false, "\n    # auth:\n    #   access-token: "),
        ] {
            let server = Server {
                has_own_ca,
                ..Server::plain("https://a:1".into())
            };
            let text = Servers::Whole(server).to_buildstream("");
            assert_eq!(text.matches(lines).count(), 3, "{text}");
        }
    }
}
