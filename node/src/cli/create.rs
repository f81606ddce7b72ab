//! `weir serve --create`: creates a node on a machine that starts unattended, such as a container.

mod first_rules;
mod introduction;
mod waiting;

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use weir_core::NodeId;
use weir_state::Settings;

pub(super) use self::{
    first_rules::{FirstRules, PushToken},
    waiting::start_hint,
};
use weir_admin::joining::{Bootstrap, Invitation, check_domains_are_free};
use weir_auth::tls::ClusterCa;
use weir_server::listen::{Listener, PortSettings};

use self::introduction::{TokenSource, introduction};
use super::{
    init::{JoinSecretArgs, apply_setting, init},
    join::{self, JoinWait},
    runner, say,
    terminal::note,
};
use crate::{
    config::{Config, StartOptions},
    data_dir::{DataDir, Founding},
};

/// Interval between the messages that list the nodes that have not started yet.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args)]
#[command(next_help_heading = "Creating the node")]
pub(super) struct Create {
    /// Create the node if the data directory is empty: for containers and other
    /// unattended machines
    ///
    /// Creates a new cluster, unless --peers or --join-token is given. Anyone may pull
    /// from it, and pushes need the token that `weir client-token initial` prints; --private
    /// and --access replace these rules. If a cluster already responds under acme.domains, the
    /// node waits to be joined instead.
    #[arg(long, env = "WEIR_CREATE")]
    create: bool,

    /// Never create a cluster, even with --create
    ///
    /// If the data directory is empty, the node joins with --join-token. Without a valid token, it
    /// prints what to do, and waits until `weir init --private` or `weir join` has created it.
    #[arg(long, env = waiting::VARIABLE)]
    join_only: bool,

    /// Peer addresses of the nodes that bootstrap a cluster together, as host:port
    ///
    /// Give all of them the same list and the same --join-secret. The first creates the
    /// cluster once the others have started. Later, any of them admits nodes that are not
    /// in the list.
    #[arg(
        long,
        env = "WEIR_PEERS",
        value_name = "ADDRESS,...",
        value_delimiter = ',',
        requires = "join_secret"
    )]
    peers: Vec<String>,

    #[command(flatten)]
    secret: JoinSecretArgs,

    /// Token from `weir join-token create`, to join an existing cluster
    #[arg(
        long,
        env = "WEIR_JOIN_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    join_token: Option<String>,

    /// Cluster settings of a new cluster, e.g. replicas=3
    #[arg(
        long = "setting",
        env = "WEIR_SETTINGS",
        value_name = "NAME=VALUE,...",
        value_delimiter = ','
    )]
    settings: Vec<String>,

    /// Access rules of a new cluster, in the format of `weir access`
    #[arg(long, env = "WEIR_ACCESS", value_name = "FILE")]
    access: Option<PathBuf>,

    /// Let nobody pull or push without credentials, such as a token from `weir client-token create`
    ///
    /// If this option creates the cluster, it becomes the first access rules. Any other node denies
    /// anonymous clients, whatever the rules say.
    #[arg(long, env = "WEIR_PRIVATE")]
    private: bool,

    /// Print the push token of a new cluster at its first start. It then stays in the log
    #[arg(long, env = "WEIR_PRINT_TOKEN")]
    print_token: bool,

    /// File outside the data directory that records that the node was created
    ///
    /// If this file exists and the data directory is empty, the volume is not mounted:
    /// the command then fails instead of creating a new node. Delete the file to start
    /// over.
    #[arg(long, env = "WEIR_MARK", value_name = "FILE")]
    mark: Option<PathBuf>,
}

impl Create {
    /// Returns the options that the running node enforces, or compares with its cluster.
    pub(super) fn start_options(&self) -> StartOptions {
        StartOptions {
            private: self.private,
            join_only: self.join_only,
            has_join_token: self.join_token().is_some(),
            settings: self.settings().cloned().collect(),
            access: self.access.clone(),
        }
    }

    /// Returns the names of the given options that apply only while the node is created, and that
    /// cannot be compared with the cluster later.
    pub(super) fn one_time_options(&self) -> Vec<&'static str> {
        let options = [
            ("--join-token", self.join_token().is_some()),
            ("--peers", !self.peers.is_empty()),
            ("--join-secret", self.secret.is_given()),
            ("--print-token", self.print_token),
        ];
        let given = options.into_iter().filter(|(_, is_given)| *is_given);
        given.map(|(name, _)| name).collect()
    }

    fn join_token(&self) -> Option<&str> {
        self.join_token.as_deref().filter(|text| !text.is_empty())
    }

    fn settings(&self) -> impl Iterator<Item = &String> {
        self.settings.iter().filter(|text| !text.is_empty())
    }

    /// Creates the node if that is requested and the data directory has none. Returns `true` if the
    /// node is new.
    pub(super) fn run(&self, config: &Config) -> anyhow::Result<bool> {
        let data = &config.node.data;
        if !self.create && !self.join_only {
            return Ok(false);
        }
        ensure!(
            !(self.join_only && self.secret.is_given()),
            "--join-only joins with --join-token, and cannot be combined with --join-secret"
        );
        let mark = self.mark.as_deref().filter(|path| *path != Path::new(""));
        let is_new = !DataDir::holds_node(data)?;
        if is_new {
            if let Some(mark) = mark.filter(|mark| mark.exists() && !self.join_only) {
                bail!(
                    "{} is empty, but this machine has had a node: is its volume mounted? To \
                     start over anyway, delete {}, or the container that has it",
                    data.display(),
                    mark.display()
                );
            }
            // A join-only node leaves the directory alone, since `weir init` may be writing to it.
            if !self.join_only {
                DataDir::prepare(data)?;
            }
            runner::run(Box::pin(self.create_unless_stopped(config)))?;
        }
        if let Some(mark) = mark {
            write_mark(mark, data)?;
        }
        Ok(is_new)
    }

    /// Creates the node, and fails on SIGINT or SIGTERM. The handlers are needed because the first
    /// process of a container ignores signals that it does not handle.
    async fn create_unless_stopped(&self, config: &Config) -> anyhow::Result<()> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            created = self.create(config) => created,
            _ = interrupt.recv() => bail!("stopped before the node was created"),
            _ = terminate.recv() => bail!("stopped before the node was created"),
        }
    }

    async fn create(&self, config: &Config) -> anyhow::Result<()> {
        if self.join_only {
            return waiting::join_or_wait(config, self.join_token()).await;
        }
        if let Some(token) = self.join_token() {
            return join_with(config, token).await;
        }
        let secret = self.secret.read()?;
        let peers: Vec<_> = self.peers.iter().map(|peer| peer.trim()).collect();
        let own = config.addresses().peer;
        let others = peers
            .iter()
            .filter(|peer| **peer != own && !peer.is_empty());
        let others: Vec<String> = others.map(|peer| (*peer).to_owned()).collect();
        let Some(secret) = secret.filter(|_| !others.is_empty()) else {
            return self.found(config, 1).await;
        };
        let invitation = Invitation {
            secret,
            addresses: others,
        };
        if peers.first() != Some(&&*own) {
            join::join(config, &invitation, new_id(), JoinWait::Endless).await?;
            return Ok(());
        }
        match gather(config, &invitation).await? {
            PeerState::NoCluster => self.found(config, peers.len()).await,
            PeerState::Joined => Ok(()),
        }
    }

    /// Creates the first node of a new cluster, and prints instructions for clients.
    async fn found(&self, config: &Config, nodes: usize) -> anyhow::Result<()> {
        if let Err(in_use) = check_domains_are_free(&config.acme.domains).await {
            return waiting::instead_of_founding(config, &in_use).await;
        }
        let mut settings = Settings {
            initial_nodes: nodes.try_into()?,
            ..Settings::default()
        };
        for text in self.settings() {
            apply_setting(&mut settings, text)?;
        }
        super::settings::warn(&self.settings);
        let rules = match &self.access {
            Some(_) if self.private => bail!("expected either --private or --access"),
            Some(file) => FirstRules::read(file)?,
            None if self.private => FirstRules::private(),
            None => FirstRules::with_new_token(),
        };
        let founding = Founding {
            settings,
            access: rules.text.clone(),
            join_token: self.secret.token()?,
        };
        let ca = ClusterCa::create()?;
        init(config, founding, new_id(), &ca)?;
        let token_file = rules.save_token(&config.node.data)?;
        let token = match (&rules.token, token_file) {
            (Some(token), _) if self.print_token => Some(TokenSource::Printed(token.clone())),
            (_, file) => file.map(TokenSource::detect),
        };
        let anonymous = rules.anonymous_permission(config);
        say(introduction(
            config,
            ca.public_pem(),
            anonymous,
            token.as_ref(),
        ));
        Ok(())
    }
}

async fn join_with(config: &Config, token: &str) -> anyhow::Result<()> {
    let invitation = join::parse_token(token)?;
    join::join(config, &invitation, new_id(), JoinWait::Endless).await?;
    Ok(())
}

/// The state in which the first node of `--peers` has found the other nodes.
enum PeerState {
    /// None of the other nodes belongs to a cluster yet.
    NoCluster,
    /// A cluster already existed, and this node has joined it.
    Joined,
}

/// Waits until all other nodes have started, or until one of them admits this node to its cluster.
async fn gather(config: &Config, invitation: &Invitation) -> anyhow::Result<PeerState> {
    let port = Listener::bind(PortSettings::peer(config.listen.peer)).await?;
    let others = invitation.addresses.iter().cloned();
    let node = new_id();
    let bootstrap = Bootstrap::start(port, node, &invitation.secret, others)?;
    let found = tokio::select! {
        complete = bootstrap.complete() => complete.map(|()| PeerState::NoCluster),
        joined = join::register_and_create(config, invitation, node, JoinWait::Endless) => {
            joined.map(|_| PeerState::Joined)
        }
        never = log_missing_peers(&bootstrap) => match never {},
    };
    bootstrap.stop().await;
    found
}

async fn log_missing_peers(bootstrap: &Bootstrap) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(LOG_INTERVAL).await;
        note(&format!(
            "this node initializes the cluster once {} have started",
            bootstrap.missing().join(", ")
        ));
    }
}

fn new_id() -> NodeId {
    NodeId::mint(&mut rand::rng())
}

/// Writes the mark file, which records outside the data directory that a node exists. Warns if the
/// data directory is not on a separate volume.
fn write_mark(mark: &Path, data: &Path) -> anyhow::Result<()> {
    if fs::write(mark, format!("{}\n", data.display())).is_err() {
        // A read-only container cannot store the mark, but it cannot hold data outside a volume
        // either.
        return Ok(());
    }
    let device = |path: &Path| fs::metadata(path).map(|file| file.dev());
    let is_inside = device(mark).context("the mark")? == device(data).context("the data")?;
    if is_inside {
        let data = data.display();
        note(&format!(
            "{data} is not on a volume: its data is lost with this container. Mount one there, \
             e.g. docker run -v weir:{data}"
        ));
    }
    Ok(())
}
