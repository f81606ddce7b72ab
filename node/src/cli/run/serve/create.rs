//! `weir serve --create`: creates a node on a machine that starts unattended, such as a container.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::Args;
use tokio::time::sleep;
use weir_admin::joining::{Bootstrap, Invitation, check_domains_are_free};
use weir_auth::{
    access::{Access, Identity},
    tls::ClusterCa,
};
use weir_core::{NodeId, entropy};
use weir_daemon::{
    config::{Config, StartOptions},
    data_dir::{DataDir, Founding},
};
use weir_listener::listen::{Listener, PortSettings};
use weir_metadata::Settings;

use super::introduction::{TokenCreator, introduction};
use crate::cli::{
    founding::{
        JoinSecretArgs,
        empty_volume::{
            self, has_node, how_to_found, how_to_join, is_bare_mount_point, wait_for_node,
        },
        first_rules::first_rules,
        init,
        join::{self, JoinWait, Rejected},
        waiting::{POLL_INTERVAL, Waiting},
    },
    say,
    shared::{
        settings::{self, apply_setting},
        terminal::note,
    },
};

/// The pause after a rejected join, which doubles up to the maximum. A rejection may cost the cluster
/// an entry in its log.
const MIN_REJECTION_PAUSE: Duration = Duration::from_secs(1);
const MAX_REJECTION_PAUSE: Duration = Duration::from_secs(15);

#[derive(Args)]
#[command(next_help_heading = "Creating the node")]
pub(crate) struct Create {
    /// Create the node if the data directory is empty: for containers and other
    /// unattended machines
    ///
    /// Creates a new cluster, unless --peers or --join-token is given. It is private,
    /// unless --public or --access is given. If a cluster already responds under acme.domains, the
    /// node waits to be joined instead.
    #[arg(long, env = "WEIR_CREATE")]
    create: bool,

    /// Never create a cluster, even with --create
    ///
    /// If the data directory is empty, the node keeps trying to join with --join-token. Without a
    /// token, it prints what to do, and waits until `weir init` or `weir join` has
    /// created it.
    #[arg(long, env = empty_volume::VARIABLE)]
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

    /// Let anyone pull from a new cluster
    #[arg(long, env = "WEIR_PUBLIC")]
    public: bool,
    /// The default for a new cluster: pulls and pushes need a token
    ///
    /// Until an upgrade from release 1.4 is finalized, this also removes anonymous access from the
    /// rules of an existing cluster.
    #[arg(long, env = "WEIR_PRIVATE")]
    private: bool,
    /// File outside the data directory that records that the node was created
    ///
    /// If this file exists and the data directory is empty, the volume is not mounted:
    /// the command then waits for it instead of creating a new node. Delete the file to
    /// start over.
    #[arg(long, env = "WEIR_MARK", value_name = "FILE")]
    mark: Option<PathBuf>,
}

impl Create {
    /// Sets the options that the running node enforces, or compares with its cluster.
    pub(crate) fn set_start_options(&self, options: &mut StartOptions) {
        options.private = self.private;
        options.join_only = self.join_only;
        options.has_join_token = self.join_token().is_some();
        options.join_secret = self.secret.file().map(Path::to_owned);
        options.settings = self.settings().cloned().collect();
        options.access.clone_from(&self.access);
    }

    /// Returns the names of the given options that apply only while the node is created, and that
    /// cannot be compared with the cluster later.
    pub(crate) fn one_time_options(&self) -> Vec<&'static str> {
        let options = [
            ("--join-token", self.join_token().is_some()),
            ("--peers", !self.peers.is_empty()),
            ("--join-secret", self.secret.is_given()),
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

    fn mark(&self) -> Option<&Path> {
        self.mark.as_deref().filter(|path| *path != Path::new(""))
    }

    /// Waits for a missing volume, and creates the node if that is requested and the data directory
    /// has none. Returns `true` if the node is new.
    pub(crate) fn run(&self, config: &Config) -> anyhow::Result<bool> {
        let data = &config.node.data;
        let may_create = self.create || self.join_only;
        if !may_create && self.mark().is_none() {
            return Ok(false);
        }
        ensure!(
            !(self.join_only && self.secret.is_given()),
            "--join-only joins with --join-token, and cannot be combined with --join-secret"
        );
        let mut is_new = false;
        if !DataDir::holds_node(data)? {
            Waiting::during(config, async |waiting| {
                is_new = !self.wait_for_volume(data, waiting).await? && may_create;
                if !is_new {
                    Ok(())
                } else if self.join_only {
                    self.join_or_wait(config, waiting).await
                } else {
                    self.create(config, waiting).await
                }
            })?;
        }
        if let Some(mark) = self.mark()
            && DataDir::holds_node(data)?
            && fs::write(mark, format!("{}\n", data.display())).is_ok()
            && may_create
        {
            // A read-only container cannot store the mark, but it cannot hold data outside a volume
            // either.
            warn_without_volume(mark, data)?;
        }
        Ok(is_new)
    }

    /// Waits while the volume is missing. Returns `true` if the data directory then holds a node.
    async fn wait_for_volume(&self, data: &Path, waiting: &Waiting) -> anyhow::Result<bool> {
        loop {
            // In the opposite order, a volume that is mounted between the two checks would count as
            // present and empty.
            let missing = self.missing_volume(data);
            let has_node = has_node(data)?;
            match missing {
                Some(reason) if !has_node => waiting.report(&reason),
                _ => return Ok(has_node),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the reason to believe that a data directory without a node is missing its volume.
    fn missing_volume(&self, data: &Path) -> Option<String> {
        let evidence = match self.mark() {
            _ if self.join_only => is_bare_mount_point(data)
                .then(|| "and only root may write to it. Is the volume mounted?".to_owned()),
            mark => mark.filter(|mark| mark.exists()).map(|mark| {
                format!(
                    "but this machine has had a node. Is its volume mounted? If the volume is lost, \
                     run `weir join`. To start over, delete {}, or the container that has it",
                    mark.display()
                )
            }),
        };
        let data = data.display();
        Some(format!(
            "waiting for the volume: {data} is empty, {}",
            evidence?
        ))
    }

    /// Joins with the token, if there is one. Returns once the data directory holds a node.
    async fn join_or_wait(&self, config: &Config, waiting: &Waiting) -> anyhow::Result<()> {
        let data = &config.node.data;
        let Some(token) = self.join_token() else {
            waiting.report("waiting for a join token, or for the command that creates a cluster");
            say(format!("{}\n{}", how_to_join(config), how_to_found(config)));
            return wait_for_node(data).await;
        };
        let joining = async {
            let mut pauses = rejection_pauses();
            let mut instructions = Some(how_to_join(config));
            while let Err(error) = join_with(config, token, waiting).await {
                waiting.report(&format!("waiting to join with WEIR_JOIN_TOKEN: {error:#}"));
                // A container retains the token with which it first joined, so it may be used up.
                if let Some(instructions) = instructions.take() {
                    say(instructions);
                }
                sleep(pauses()).await;
            }
        };
        tokio::select! {
            () = joining => Ok(()),
            created = wait_for_node(data) => created,
        }
    }

    /// Founds or joins a cluster. Every rejection is retried: a port opens, a name begins to resolve,
    /// the node that this one replaces stops, or the file gets another secret.
    async fn create(&self, config: &Config, waiting: &Waiting) -> anyhow::Result<()> {
        let mut pauses = rejection_pauses();
        loop {
            match self.try_to_create(config, waiting).await {
                Err(error) if error.is::<Rejected>() => {
                    waiting.report(&format!("waiting to join: {error}"));
                }
                outcome => return outcome,
            }
            sleep(pauses()).await;
        }
    }

    async fn try_to_create(&self, config: &Config, waiting: &Waiting) -> anyhow::Result<()> {
        if let Some(token) = self.join_token() {
            return join_with(config, token, waiting).await;
        }
        let node = DataDir::joining_id(&config.node.data)?;
        let secret = self.secret.read()?;
        let peers: Vec<_> = self.peers.iter().map(|peer| peer.trim()).collect();
        let own = config.addresses().peer;
        let others = peers
            .iter()
            .filter(|peer| **peer != own && !peer.is_empty());
        let others: Vec<String> = others.map(|peer| (*peer).to_owned()).collect();
        let Some(secret) = secret.filter(|_| !others.is_empty()) else {
            return self.found(config, 1, waiting).await;
        };
        let invitation = Invitation {
            secret,
            addresses: others,
        };
        if peers.first() != Some(&&*own) {
            return join_when_possible(config, &invitation, node, waiting).await;
        }
        match gather(config, &invitation, node, waiting).await? {
            PeerState::NoCluster => self.found(config, peers.len(), waiting).await,
            PeerState::Joined => Ok(()),
        }
    }

    /// Creates the first node of a new cluster, and prints instructions for clients.
    async fn found(&self, config: &Config, nodes: usize, waiting: &Waiting) -> anyhow::Result<()> {
        if let Err(in_use) = check_domains_are_free(&config.acme.domains).await {
            // A node that exited instead would be restarted until it found the other nodes down.
            waiting.report(&format!(
                "{} is empty, and {in_use}. This node creates no second one, and waits. To rejoin \
                 as {}, run `weir join-token create` on another node, and start this one again with \
                 the token in WEIR_JOIN_TOKEN.",
                config.node.data.display(),
                config.node.name,
            ));
            return wait_for_node(&config.node.data).await;
        }
        let mut settings = Settings {
            initial_nodes: nodes.try_into()?,
            ..Settings::default()
        };
        for text in self.settings() {
            apply_setting(&mut settings, text)?;
        }
        settings::warn(&self.settings);
        ensure!(
            !self.public || !(self.private || self.access.is_some()),
            "--public cannot be combined with --private or --access"
        );
        let rules = first_rules(self.access.as_deref(), self.public)?;
        let port = config.listen.client.port();
        let anonymous = Access::read(&rules)?
            .decide(&Identity::Anonymous, port, "")
            .may;
        let founding = Founding {
            settings,
            access: rules,
            join_token: self.secret.token()?,
        };
        let ca = ClusterCa::create()?;
        init(config, founding, new_id(), &ca)?;
        let creator = self.access.is_none().then(|| TokenCreator::detect(config));
        say(introduction(
            config,
            ca.public_pem(),
            anonymous,
            creator.as_ref(),
        ));
        Ok(())
    }
}

async fn join_with(config: &Config, token: &str, waiting: &Waiting) -> anyhow::Result<()> {
    let node = DataDir::joining_id(&config.node.data)?;
    join_when_possible(config, &join::parse_token(token)?, node, waiting).await
}

/// Joins as soon as the cluster responds and has a leader.
async fn join_when_possible(
    config: &Config,
    invitation: &Invitation,
    node: NodeId,
    waiting: &Waiting,
) -> anyhow::Result<()> {
    let report = |reason: &str| waiting.report(reason);
    let joined = join::join(config, invitation, node, JoinWait::Endless(&report));
    joined.await.map(drop)
}

/// Returns a function that yields the pause after each successive rejection.
fn rejection_pauses() -> impl FnMut() -> Duration {
    let mut pause = Duration::ZERO;
    move || {
        pause = (2 * pause).clamp(MIN_REJECTION_PAUSE, MAX_REJECTION_PAUSE);
        pause
    }
}

/// The state in which the first node of `--peers` has found the other nodes.
enum PeerState {
    /// None of the other nodes belongs to a cluster yet.
    NoCluster,
    /// A cluster already existed, and this node has joined it.
    Joined,
}

/// Waits until all other nodes have started, or until one of them admits this node to its cluster.
async fn gather(
    config: &Config,
    invitation: &Invitation,
    node: NodeId,
    waiting: &Waiting,
) -> anyhow::Result<PeerState> {
    let port = Listener::bind(PortSettings::peer(config.listen.peer)).await?;
    let others = invitation.addresses.iter().cloned();
    let bootstrap = Bootstrap::start(port, node, &invitation.secret, others)?;
    let report = |reason: &str| {
        waiting.report(&format!(
            "{reason}. If there is no cluster yet, this node initializes it once {} have started",
            bootstrap.missing().join(", ")
        ));
    };
    let wait = JoinWait::Endless(&report);
    let found = tokio::select! {
        complete = bootstrap.complete() => complete.map(|()| PeerState::NoCluster),
        joined = join::register_and_create(config, invitation, node, wait) => {
            joined.map(|_| PeerState::Joined)
        }
    };
    bootstrap.stop().await;
    found
}

fn new_id() -> NodeId {
    NodeId::mint(&mut entropy::rng())
}

/// Warns if the data directory is on the same file system as the mark, and so not on a volume.
fn warn_without_volume(mark: &Path, data: &Path) -> anyhow::Result<()> {
    let device = |path: &Path| fs::metadata(path).map(|file| file.dev());
    let is_inside = device(mark).context("the mark")? == device(data).context("the data")?;
    if is_inside {
        let data = data.display();
        note(&format!(
            "{data} is not on a volume, so a container loses its data when it is removed. Mount \
             one there, e.g. docker run -v weir:{data}"
        ));
    }
    Ok(())
}
