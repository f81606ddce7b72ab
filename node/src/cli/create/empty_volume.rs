//! A node with an empty volume that must not create a cluster waits for its operator.
//!
//! It does not exit, because `docker exec` needs a running container. It opens no client port, so
//! clients move on to the next address of the name.

use std::{env, time::Duration};

use weir_admin::joining::DomainInUse;

use super::join_with;
use crate::{
    cli::{ConfigArgs, say, terminal::note},
    config::Config,
    data_dir::{DataDir, DataDirError},
};

/// The environment variable for `weir serve --join-only`.
pub(super) const VARIABLE: &str = "WEIR_JOIN_ONLY";

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Joins with the token, if there is a valid one. Returns once the data directory holds a node.
pub(super) async fn join_or_wait(config: &Config, token: Option<&str>) -> anyhow::Result<()> {
    let joining = async {
        // A container retains the token with which it first joined, so a rejection is normal.
        if let Some(token) = token {
            match join_with(config, token).await {
                Ok(()) => return,
                Err(error) => note(&format!("cannot join with WEIR_JOIN_TOKEN: {error:#}")),
            }
        }
        say(instructions(config));
        std::future::pending().await
    };
    tokio::select! {
        () = joining => Ok(()),
        created = wait_for_node(config) => created,
    }
}

/// Reports that a cluster already serves the domain, and waits until the node is created. A node
/// that exited instead would be restarted until it found the other nodes down.
pub(super) async fn instead_of_founding(
    config: &Config,
    in_use: &DomainInUse,
) -> anyhow::Result<()> {
    say(format!(
        "{} is empty, and {in_use}. This node creates no second one, and waits.\n\
         To rejoin as {}, run `weir join-token create` on another node, and start this one again \
         with the token in WEIR_JOIN_TOKEN.",
        config.node.data.display(),
        config.node.name,
    ));
    wait_for_node(config).await
}

async fn wait_for_node(config: &Config) -> anyhow::Result<()> {
    loop {
        match DataDir::holds_node(&config.node.data) {
            Ok(true) => return Ok(()),
            // The command that creates the node holds the lock.
            Ok(false) | Err(DataDirError::InUse { .. }) => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the instructions for the operator, with the commands from the deployment guide.
fn instructions(config: &Config) -> String {
    let (data, name) = (config.node.data.display(), &config.node.name);
    format!(
        "{data} is empty, so {name} waits.\n\
         To join its cluster, in its old place if it had one, run this as an operator:\n  \
         weir join-token create | ssh {name} 'WEIR_JOIN_TOKEN=$(cat) docker compose up --detach'\n\
         Only if there is no cluster yet, create it on one machine:\n  \
         ssh {name} docker exec weir weir init --private\n\
         Without Compose, run `weir join` or `weir init --private` with this node's configuration."
    )
}

/// Returns a hint on how to start the node that a command has just created.
pub(in crate::cli) fn start_hint(config: &ConfigArgs) -> String {
    match env::var(VARIABLE).as_deref() {
        Ok("true") => {
            "A waiting container now starts the node. If it is stopped: docker compose up --detach"
                .into()
        }
        _ => format!("Start it: weir serve --config {}", config.config.display()),
    }
}
