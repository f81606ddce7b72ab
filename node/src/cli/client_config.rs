//! `weir client-config`: prints what to paste into the configuration of a build tool.

#[cfg(test)]
mod tests;

use std::{env, process::ExitCode};

use anyhow::{Context, bail, ensure};
use clap::Args;
use weir_api::client_config::{
    client::{Auth, Client, DEFAULT_DIR, OtherServer, Role, WORKSPACE_DIR},
    tools::Tool,
};
use weir_auth::{
    access::{Access, Identity, Permission},
    tls::IssuedNames,
};
use weir_proto::cluster::GetAccessRequest;
use weir_server::listen::instance::{InstanceScope, is_unprintable};

use super::{
    NodeArgs, admin_client, block_on,
    connection::{Address, Scheme},
    say, say_json,
    terminal::note,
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
/// Examples:
///   weir client-config --read-only
///   weir client-config bazel --push --instance main >> .bazelrc
///   weir client-config bazel --push --auth certificate --url https://cache.example
///   mkdir -p ~/.config/weir && weir client-config --print-ca > ~/.config/weir/ca.pem
///   weir client-config --storage http://cas.example:8980
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct ClientConfig {
    /// The build tool
    #[arg(value_name = "TOOL", value_enum, default_value_t)]
    tool: Tool,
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
    /// Instance name that clients use; none by default. For ccache, sccache, Gradle, Turborepo
    /// and Nx, the space of the key-value cache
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
    /// the workspace unless ~/.config/weir exists on this machine
    #[arg(long, value_name = "DIR")]
    credentials_dir: Option<String>,
    /// Client address of the server that stores the refs
    #[arg(long, value_name = "URL")]
    index: Option<Address>,
    /// Client address of the server that stores the blobs
    #[arg(long, value_name = "URL")]
    storage: Option<Address>,
    /// Print the CA of the cluster's certificates instead
    #[arg(long)]
    print_ca: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// What a node reports about the way clients reach it.
struct Cluster {
    url: String,
    /// The hosts for which its certificate is from the cluster's CA.
    issued: Option<IssuedNames>,
    /// The highest right of a client without credentials.
    anonymous: Option<Permission>,
}

impl ClientConfig {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if self.print_ca {
            self.show_ca()?;
            return Ok(ExitCode::SUCCESS);
        }
        let cluster = match (&self.index, &self.storage) {
            (Some(index), Some(_)) => Cluster {
                url: client_url(index).context("--index")?,
                issued: None,
                anonymous: Some(Permission::Push),
            },
            _ => block_on(self.query_cluster())??,
        };
        let client = self.client(cluster)?;
        let output = self.tool().output(&client);
        if self.json {
            say_json(&output);
            return Ok(ExitCode::SUCCESS);
        }
        say(output.config.trim_end());
        if client.role == Role::ReadOnly && !self.read_only {
            note("This configuration is read-only. For machines that push, add --push.");
        }
        Ok(ExitCode::SUCCESS)
    }

    /// moon hashes its workspace.yml, so machines with different roles in that file would never
    /// get each other's results.
    fn tool(&self) -> Tool {
        let is_for_one_machine = self.read_only || self.push || self.auth.is_some();
        match self.tool {
            Tool::Moon if is_for_one_machine => Tool::MoonEnv,
            tool => tool,
        }
    }

    fn show_ca(&self) -> anyhow::Result<()> {
        let (_, ca) = block_on(admin_client::status_and_ca(&self.node))??;
        let (ca, _) = ca.with_context(|| {
            let node = &self.node.node;
            format!(
                "{node} has no certificate from the cluster's CA: set tls.names, and restart it. \
                 With tls.certificate, clients need the CA of that file instead, e.g. the ca.pem \
                 of `weir certs`"
            )
        })?;
        match self.json {
            true => say_json(&serde_json::json!({ "ca": ca })),
            false => say(ca),
        }
        Ok(())
    }

    async fn query_cluster(&self) -> anyhow::Result<Cluster> {
        let (status, ca) = admin_client::status_and_ca(&self.node).await?;
        let row = status.nodes.iter().find(|row| row.name == status.seen_by);
        let node = &self.node.node;
        let row = row.with_context(|| format!("{node} is not a member of its cluster yet"))?;
        let scheme = match row.certificate_seconds {
            Some(_) => "https",
            None => "http",
        };
        // Reading the rules takes the admin permission and a quorum. Without them, assume the
        // usual rules: anyone may pull.
        let anonymous = self.anonymous_right(&row.client).await;
        Ok(Cluster {
            url: format!("{scheme}://{}", row.client),
            issued: ca.map(|(_, names)| names),
            anonymous: anonymous.unwrap_or(Some(Permission::Pull)),
        })
    }

    async fn anonymous_right(&self, address: &str) -> anyhow::Result<Option<Permission>> {
        let (_, port) = address.rsplit_once(':').context("an address has a port")?;
        let mut admin = admin_client::connect(&self.node).await?;
        let rules = admin.get_access(GetAccessRequest {}).await?.into_inner();
        let instance = self.tool().instance(&self.instance);
        let access = Access::parse(&rules.text)?;
        let verdict = access.decide(&Identity::Anonymous, port.parse()?, &instance);
        Ok(verdict.may)
    }

    /// Combines the options with what the cluster reports.
    fn client(&self, cluster: Cluster) -> anyhow::Result<Client> {
        InstanceScope::new(self.tool().instance(&self.instance)).context("--instance")?;
        let url = self.url.as_ref().map(client_url).transpose();
        let mut client = Client {
            url: url.context("--url")?.unwrap_or(cluster.url),
            private_ca: false,
            role: Role::ReadOnly,
            auth: Auth::None,
            instance: self.instance.clone(),
            dir: self.dir()?,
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
        let is_issued = cluster.issued.is_some_and(|it| it.cover(client.host()));
        client.private_ca = client.has_tls() && (self.private_ca || is_issued) && !self.public_ca;

        // By default, nodes reject plain-text uploads from other machines.
        let is_offline = self.index.is_some() && self.storage.is_some();
        let takes_uploads = client.has_tls() || is_loopback(&client.url) || is_offline;
        let anyone_may_push = cluster.anonymous >= Some(Permission::Push);
        if self.push || (!self.read_only && anyone_may_push && takes_uploads) {
            client.role = Role::Push;
        }
        let needed = self.tool().needed_auth(&client, cluster.anonymous);
        client.auth = self.auth.unwrap_or(needed);
        self.tool().check(&client)?;
        Ok(client)
    }

    /// The directory of the credential files, in a form that the tool can resolve.
    fn dir(&self) -> anyhow::Result<String> {
        let given = self.credentials_dir.as_deref();
        let dir = given.unwrap_or(DEFAULT_DIR);
        ensure!(
            !dir.is_empty() && !dir.chars().any(is_unprintable),
            "--credentials-dir is empty or has a control character; expected e.g. /etc/weir"
        );
        let dir = dir.trim_end_matches('/');
        let below_home = dir.strip_prefix("~/");
        let Some(below_home) = below_home.filter(|_| !self.tool().expands_home()) else {
            return Ok(dir.to_owned());
        };
        // On a node or in a container, this user's home means nothing to the client machines.
        let here = env::home_dir().unwrap_or_default().join(below_home);
        Ok(match given.is_some() || here.is_dir() {
            true => here.display().to_string(),
            false => WORKSPACE_DIR.to_owned(),
        })
    }
}

/// The address as `http://HOST:PORT` or `https://HOST:PORT`, without a password.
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
