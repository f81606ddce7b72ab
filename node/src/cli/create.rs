//! `weir serve --create`: creation of a node by a machine that starts by itself, as a
//! container does.

mod first_rules;
mod introduction;

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail};
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use weir_core::NodeId;
use weir_state::Settings;

pub(super) use self::first_rules::{FirstRules, PushToken};
use weir_admin::joining::{Bootstrap, Invitation};
use weir_auth::tls::ClusterCa;
use weir_server::listen::{Listener, PortSettings};

use self::introduction::{TokenSource, introduction};
use super::{
    block_on,
    init::{JoinSecretArgs, apply_setting, init},
    join::{self, JoinWait},
    say,
    terminal::note,
};
use crate::{
    config::Config,
    data_dir::{DataDir, Founding},
};

/// Interval of lines that say what is waited for.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args)]
#[command(next_help_heading = "Creating the node")]
pub(super) struct Create {
    /// Create the node if the data directory is empty: for containers and other
    /// unattended machines
    ///
    /// Creates a new cluster, unless --peers or --join-token is given. Anyone may pull
    /// from it, and pushes need the token that `weir client-token initial` prints; --private
    /// and --access replace these rules.
    #[arg(long, env = "WEIR_CREATE")]
    create: bool,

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

    /// Let nobody pull from a new cluster, or push to it, without a token from `weir client-token
    /// create`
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
    /// Creates the node, if that is wanted and there is none.
    pub(super) fn run(&self, config: &Config) -> anyhow::Result<()> {
        let data = &config.node.data;
        if !self.create {
            return Ok(());
        }
        let mark = self.mark.as_deref().filter(|path| *path != Path::new(""));
        if !DataDir::holds_node(data)? {
            if let Some(mark) = mark.filter(|mark| mark.exists()) {
                bail!(
                    "{} is empty, but this machine has had a node: is its volume mounted? To \
                     start over anyway, delete {}, or the container that has it",
                    data.display(),
                    mark.display()
                );
            }
            DataDir::prepare(data)?;
            block_on(self.create_unless_stopped(config))??;
        }
        match mark {
            Some(mark) => note_creation(mark, data),
            None => Ok(()),
        }
    }

    /// The first process of a container is not ended by signals that it does not take.
    async fn create_unless_stopped(&self, config: &Config) -> anyhow::Result<()> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            created = self.create(config) => created,
            _ = interrupt.recv() => bail!("stopped before there was a node"),
            _ = terminate.recv() => bail!("stopped before there was a node"),
        }
    }

    async fn create(&self, config: &Config) -> anyhow::Result<()> {
        if let Some(text) = self.join_token.as_deref().filter(|text| !text.is_empty()) {
            let invitation = join::parse_token(text)?;
            join::join(config, &invitation, new_id(), JoinWait::Endless).await?;
            return Ok(());
        }
        let secret = self.secret.read()?;
        let peers: Vec<_> = self.peers.iter().map(|peer| peer.trim()).collect();
        let own = config.addresses().peer;
        let others = peers
            .iter()
            .filter(|peer| **peer != own && !peer.is_empty());
        let others: Vec<String> = others.map(|peer| (*peer).to_owned()).collect();
        let Some(secret) = secret.filter(|_| !others.is_empty()) else {
            return self.found(config, 1);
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
            PeerState::NoCluster => self.found(config, peers.len()),
            PeerState::Joined => Ok(()),
        }
    }

    /// Creates the first node of a new cluster, and says how to use it.
    fn found(&self, config: &Config, nodes: usize) -> anyhow::Result<()> {
        let mut settings = Settings {
            initial_nodes: nodes.try_into()?,
            ..Settings::default()
        };
        for text in self.settings.iter().filter(|text| !text.is_empty()) {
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
        let anonymous = rules.anonymous_right(config);
        say(introduction(
            config,
            ca.public_pem(),
            anonymous,
            token.as_ref(),
        ));
        Ok(())
    }
}

/// State of the other nodes, as a first node has found it.
enum PeerState {
    /// All of them are as new as this one.
    NoCluster,
    /// There was a cluster, and this node is one of it now.
    Joined,
}

/// Waits until all others have come, or one of them takes this node in.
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
        never = say_who_is_missing(&bootstrap) => match never {},
    };
    bootstrap.stop().await;
    found
}

async fn say_who_is_missing(bootstrap: &Bootstrap) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(LINE_INTERVAL).await;
        note(&format!(
            "this node initializes the cluster once {} have started",
            bootstrap.missing().join(", ")
        ));
    }
}

fn new_id() -> NodeId {
    NodeId::mint(&mut rand::rng())
}

/// Notes outside of the data directory that there is a node, and warns if that directory is
/// on no volume of its own.
fn note_creation(mark: &Path, data: &Path) -> anyhow::Result<()> {
    if fs::write(mark, format!("{}\n", data.display())).is_err() {
        // A read-only container can remember nothing. It can hold no data either.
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
