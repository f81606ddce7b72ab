//! `weir client-config`: prints what to paste into the configuration of a build tool.

mod prometheus;
#[cfg(test)]
mod tests;

use std::env;

use anyhow::{Context, bail, ensure};
use clap::{
    Args, ValueEnum,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};
use weir_auth::{
    access::{Access, Identity, Permission},
    tls::IssuedNames,
};
use weir_core::types::instance_name::{InstanceScope, is_unprintable};
use weir_proto::cluster::GetAccessRequest;
use weir_web::client_config::{
    client::{
        Auth, Client, DEFAULT_DIR, OtherServer, PROXY_PORT, PROXY_VARIABLE, Role, WORKSPACE_DIR,
    },
    tools::Tool,
};

use crate::cli::{
    NodeArgs, Output,
    shared::{
        connection::{
            Target,
            address::{Address, Scheme},
            introduction::introduce,
        },
        terminal::{json_help, note, warn_once},
    },
};

/// Print the configuration of a build tool for this cluster
///
/// Use --read-only for developers and --push for CI. Without either, the configuration pushes
/// only if clients may push without credentials. Its first lines say where to paste it and
/// which files and variables it needs. It contains no secrets.
///
/// --auth selects how the build tool authenticates. --token, --cert and --ca are the
/// credentials with which this command calls --node.
///
/// BuildStream can store blobs and refs on different servers. With --storage, another
/// server stores the blobs, as for remote execution. With --index, another server
/// stores the refs. With both, no node is contacted, and the default is to push.
///
/// For prometheus, it prints a scrape job with one target for each node: on the client
/// ports if --node or --url is the cluster's public address, and else on the admin ports.
///
/// Examples:
///   weir client-config --read-only
///   weir client-config bazel --push --instance main >> .bazelrc
///   weir client-config bazel --push --auth certificate --url https://cache.example
///   mkdir -p ~/.config/weir && weir client-config --print-ca > ~/.config/weir/ca.pem
///   weir client-config ccache --push --proxy
///   weir client-config --storage http://cas.example:8980
///   weir client-config prometheus > weir-job.yaml
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print JSON"))]
pub(crate) struct ClientConfig {
    /// The build tool, or prometheus
    #[arg(value_name = "TOOL", value_parser = Consumer::parser(), default_value = "bst")]
    tool: Consumer,
    /// Only pull from the cache, as developers do
    #[arg(long, conflicts_with = "push")]
    read_only: bool,
    /// Pull from the cache and push to it, as CI does
    #[arg(long)]
    push: bool,
    /// How the tool authenticates. Default: with a token if the access rules require
    /// credentials
    #[arg(long, value_enum)]
    auth: Option<Auth>,
    /// Address that clients use, such as a load balancer. Default: the client address of --node
    #[arg(long, value_name = "URL", conflicts_with_all = ["index", "storage"])]
    url: Option<Address>,
    /// Instance name that clients use; none by default. For ccache, sccache, Gradle, Turborepo,
    /// Nx, Nix and Yocto, the space of the key-value cache
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    instance: String,
    /// Clients need a CA file to trust the server. Implied by tls.names
    #[arg(long)]
    private_ca: bool,
    /// Clients need no CA file: a proxy with a publicly trusted certificate terminates TLS
    #[arg(long, conflicts_with = "private_ca")]
    public_ca: bool,
    /// Directory of the CA, token and certificate files on the client machine. Default:
    /// ~/.config/weir. .bazelrc and moon's workspace.yml cannot expand ~, so they get .weir in
    /// the workspace unless ~/.config/weir exists on this machine. For Prometheus, the default is
    /// /etc/prometheus
    #[arg(long, value_name = "DIR")]
    credentials_dir: Option<String>,
    /// Client address of the server that stores the refs
    #[arg(long, value_name = "URL")]
    index: Option<Address>,
    /// Client address of the server that stores the blobs
    #[arg(long, value_name = "URL")]
    storage: Option<Address>,
    /// Address of a buildbox-casd that executes BuildStream's builds. Prints the full set-up, with
    /// storage-service and recc, and implies --push
    #[arg(long, value_name = "URL", conflicts_with_all = ["read_only", "index", "storage"])]
    executor: Option<Address>,
    /// Use `weir proxy` on this machine. No node is contacted. Default address: WEIR_PROXY_URL, or
    /// http://127.0.0.1:8978
    #[arg(long, value_name = "URL", num_args = 0..=1, require_equals = true, conflicts_with_all = [
        "auth", "url", "private_ca", "public_ca", "index", "storage", "print_ca",
    ])]
    proxy: Option<Option<Address>>,
    /// Print the CA of the cluster's certificates instead
    #[arg(long)]
    print_ca: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    node: NodeArgs,
}

/// The program that reads the printed configuration.
#[derive(Clone, Copy)]
enum Consumer {
    Build(Tool),
    Prometheus,
}

impl Consumer {
    fn parser() -> impl TypedValueParser<Value = Self> {
        let tools = Tool::value_variants()
            .iter()
            .filter_map(Tool::to_possible_value);
        let prometheus = PossibleValue::new("prometheus").help("A job that scrapes every node");
        PossibleValuesParser::new(tools.chain([prometheus]))
            .map(|name| Tool::from_str(&name, false).map_or(Self::Prometheus, Self::Build))
    }
}

/// What a node reports about how clients connect to it.
struct Cluster {
    url: String,
    /// The hosts for which the node's certificate is issued by the cluster's CA.
    issued: Option<IssuedNames>,
    /// The highest permission of a client without credentials.
    anonymous: Option<Permission>,
}

impl ClientConfig {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        if self.print_ca {
            return self.show_ca().await;
        }
        let Some(tool) = self.tool() else {
            ensure!(self.proxy.is_none(), "--proxy is for build tools");
            return prometheus::print(&self).await;
        };
        let client = match (&self.proxy, &self.index, &self.storage) {
            (Some(proxy), ..) => self.proxied_client(tool, proxy.clone())?,
            (None, Some(index), Some(_)) => {
                let cluster = Cluster {
                    url: client_url(index).context("--index")?,
                    issued: None,
                    anonymous: Some(Permission::Push),
                };
                self.client(tool, cluster)?
            }
            _ => self.client(tool, self.query_cluster(tool).await?)?,
        };
        let printed = tool.output(&client);
        self.output.report(printed.config.trim_end(), &printed);
        if !self.output.json && client.role == Role::ReadOnly && !self.read_only {
            note("This configuration is read-only. For machines that push, add --push.");
        }
        Ok(())
    }

    /// Returns the build tool, or `None` if the configuration is for Prometheus.
    ///
    /// moon hashes its workspace.yml, so machines with different roles in that file would never
    /// get each other's results.
    fn tool(&self) -> Option<Tool> {
        let is_for_one_machine = self.read_only || self.push || self.auth.is_some();
        match self.tool {
            Consumer::Build(Tool::Moon) if is_for_one_machine => Some(Tool::MoonEnv),
            Consumer::Build(tool) => Some(tool),
            Consumer::Prometheus => None,
        }
    }

    async fn show_ca(&self) -> anyhow::Result<()> {
        let (_, ca) = self.node.status_and_ca().await?;
        let (ca, _) = ca.with_context(|| {
            let node = &self.node.node;
            format!(
                "{node} has no certificate from the cluster's CA: set tls.names, and restart it. \
                 With tls.certificate, clients need the CA of that file instead, e.g. the ca.pem \
                 of `weir certs`"
            )
        })?;
        self.output.report(&ca, &serde_json::json!({ "ca": ca }));
        Ok(())
    }

    async fn query_cluster(&self, tool: Tool) -> anyhow::Result<Cluster> {
        let (status, ca) = self.node.status_and_ca().await?;
        let issued = ca.map(|(_, names)| names);
        let instance = tool.instance(&self.instance);
        let mut anonymous = NodeArgs {
            credentials: self.node.credentials.anonymous(),
            ..self.node.clone()
        }
        .target()?;
        anonymous.token = None;
        // Only a client port responds to this call. If it succeeds, build tools can use the same
        // address.
        if let Ok(anonymous_permission) = self.permission_at(&anonymous, &instance).await {
            self.warn_of_admin_token(tool).await?;
            return Ok(Cluster {
                url: format!("https://{}", anonymous.endpoint),
                issued,
                anonymous: anonymous_permission,
            });
        }
        let row = status.nodes.iter().find(|row| row.name == status.seen_by);
        let node = &self.node.node;
        let row = row.with_context(|| format!("{node} is not a member of its cluster yet"))?;
        let scheme = match row.certificate_seconds {
            Some(_) => "https",
            None => "http",
        };
        // Reading the rules needs the admin permission and a quorum. If that fails, assume that a
        // cache which admits anonymous clients lets them pull.
        let anonymous = self.anonymous_permission(&row.client, &instance).await;
        let is_public = status
            .anonymous
            .as_ref()
            .is_some_and(|status| !["nothing", "monitor"].contains(&&*status.may));
        Ok(Cluster {
            url: format!("{scheme}://{}", row.client),
            issued,
            anonymous: anonymous.unwrap_or(is_public.then_some(Permission::Pull)),
        })
    }

    /// Queries a client port for the highest permission of the target's credentials.
    async fn permission_at(
        &self,
        target: &Target,
        instance: &str,
    ) -> anyhow::Result<Option<Permission>> {
        let introduction = introduce(&target.connect().await?, &self.node.node, instance).await?;
        Permission::parse(&introduction.may).map_err(anyhow::Error::msg)
    }

    /// Warns if the credential helper would give Bazel an admin token. The helper cannot warn
    /// itself, because it does not know a token's permissions.
    async fn warn_of_admin_token(&self, tool: Tool) -> anyhow::Result<()> {
        if tool.is_bazel()
            && self.node.credentials.inherited_token_file().is_some()
            && self.permission_at(&self.node.target()?, "").await? == Some(Permission::Admin)
        {
            warn_once(
                "WEIR_TOKEN_FILE names an admin token, which the credential helper would give to \
                 Bazel in this shell; set WEIR_TOKEN to another token for builds",
            );
        }
        Ok(())
    }

    async fn anonymous_permission(
        &self,
        address: &str,
        instance: &str,
    ) -> anyhow::Result<Option<Permission>> {
        let (_, port) = address.rsplit_once(':').context("an address has a port")?;
        let mut admin = self.node.admin().await?;
        let rules = admin.get_access(GetAccessRequest {}).await?.into_inner();
        let access = Access::read(&rules.text)?;
        // Without rules, the operator needs no token on the node's own machine.
        if !access.has_rules() && is_loopback(address) {
            return Ok(Some(Permission::Admin));
        }
        let verdict = access.decide(&Identity::Anonymous, port.parse()?, instance);
        Ok(verdict.may)
    }

    fn executor_url(&self) -> anyhow::Result<Option<String>> {
        let url = self.executor.as_ref().map(client_url);
        url.transpose().context("--executor")
    }

    fn proxied_client(&self, tool: Tool, given: Option<Address>) -> anyhow::Result<Client> {
        InstanceScope::new(tool.instance(&self.instance)).context("--instance")?;
        let inherited = env::var(PROXY_VARIABLE).ok().filter(|url| !url.is_empty());
        let default = || {
            inherited
                .unwrap_or(format!("http://127.0.0.1:{PROXY_PORT}"))
                .into()
        };
        let url = client_url(&given.unwrap_or_else(default)).context("--proxy")?;
        let role = if self.push || self.executor.is_some() {
            Role::Push
        } else {
            Role::ReadOnly
        };
        let client = Client {
            dir: self.dir(DEFAULT_DIR, tool.expands_home())?,
            executor: self.executor_url()?,
            ..Client::of_proxy(url, role, self.instance.clone())
        };
        tool.check(&client)?;
        Ok(client)
    }

    /// Combines the options with what the cluster reports.
    fn client(&self, tool: Tool, cluster: Cluster) -> anyhow::Result<Client> {
        InstanceScope::new(tool.instance(&self.instance)).context("--instance")?;
        let url = self.url.as_ref().map(client_url).transpose();
        let mut client = Client {
            url: url.context("--url")?.unwrap_or(cluster.url),
            private_ca: false,
            role: Role::ReadOnly,
            auth: Auth::None,
            instance: self.instance.clone(),
            anonymous: cluster.anonymous,
            is_proxied: false,
            dir: self.dir(DEFAULT_DIR, tool.expands_home())?,
            executor: self.executor_url()?,
            other: match (&self.index, &self.storage) {
                (_, Some(storage)) => Some(OtherServer::Storage(
                    client_url(storage).context("--storage")?,
                )),
                (Some(index), None) => {
                    Some(OtherServer::Index(client_url(index).context("--index")?))
                }
                (None, None) => None,
            },
        };
        let is_issued = cluster
            .issued
            .is_some_and(|names| names.cover(client.host()));
        client.private_ca = client.has_tls() && (self.private_ca || is_issued) && !self.public_ca;

        // By default, nodes reject plain-text uploads from other machines.
        let is_offline = self.index.is_some() && self.storage.is_some();
        let takes_uploads = client.has_tls() || is_loopback(&client.url) || is_offline;
        let anyone_may_push = cluster.anonymous >= Some(Permission::Push);
        if self.push
            || self.executor.is_some()
            || (!self.read_only && anyone_may_push && takes_uploads)
        {
            client.role = Role::Push;
        }
        let needed = tool.needed_auth(&client);
        client.auth = self.auth.unwrap_or(needed);
        tool.check(&client)?;
        self.check_encryption(client.auth, &client.url, client.has_tls())?;
        Ok(client)
    }

    /// Fails if a token would go to another machine without TLS, unless `--auth` asks for that.
    fn check_encryption(&self, auth: Auth, address: &str, has_tls: bool) -> anyhow::Result<()> {
        ensure!(
            auth != Auth::Token || has_tls || is_loopback(address) || self.auth.is_some(),
            "clients need a token, and {address} has no TLS: set tls.names on the nodes, or add \
             --auth token to send it unencrypted"
        );
        Ok(())
    }

    /// Returns the directory of the credential files, in a form that the tool can resolve.
    fn dir(&self, default: &str, expands_home: bool) -> anyhow::Result<String> {
        let given = self.credentials_dir.as_deref();
        let dir = given.unwrap_or(default);
        ensure!(
            !dir.is_empty() && !dir.chars().any(is_unprintable),
            "--credentials-dir is empty or has a control character; expected e.g. /etc/weir"
        );
        let dir = dir.trim_end_matches('/');
        let below_home = dir.strip_prefix("~/");
        let Some(below_home) = below_home.filter(|_| !expands_home) else {
            return Ok(dir.to_owned());
        };
        // On a node or in a container, this user's home means nothing to the client machines.
        let here = env::home_dir().unwrap_or_default().join(below_home);
        Ok(if given.is_some() || here.is_dir() {
            here.display().to_string()
        } else {
            WORKSPACE_DIR.to_owned()
        })
    }
}

/// Formats the address as `http://HOST:PORT` or `https://HOST:PORT`, without a password.
fn client_url(address: &Address) -> anyhow::Result<String> {
    let text = address.to_string();
    // BuildStream can use a local buildbox-casd.
    if text.starts_with("unix:") && text.chars().all(|c| c.is_ascii_graphic()) {
        return Ok(text);
    }
    let endpoint = address.parse(8980)?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    ensure!(
        endpoint.host.chars().all(is_plain),
        "{:?} is not a host name or an IP address",
        endpoint.host
    );
    match endpoint.scheme {
        Scheme::Plain => Ok(format!("http://{endpoint}")),
        Scheme::Tls => Ok(format!("https://{endpoint}")),
        Scheme::Unstated => bail!("the scheme is missing: https://{endpoint} or http://{endpoint}"),
    }
}

fn is_loopback(url: &str) -> bool {
    let endpoint = Address::from(url.to_owned()).parse(8980);
    endpoint.is_ok_and(|endpoint| endpoint.is_loopback())
}
