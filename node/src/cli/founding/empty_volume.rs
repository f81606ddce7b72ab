//! An empty data directory: is its volume missing, and if not, what can the operator do?

use std::{env, fs, os::unix::fs::MetadataExt, path::Path};

use rustix::fs::Access;
use tokio::time::sleep;
use weir_core::types::printable::shell_word;
use weir_daemon::{
    config::Config,
    data_dir::{DataDir, DataDirError},
};

use super::waiting::POLL_INTERVAL;
use crate::cli::ConfigArgs;

/// The environment variable for `weir serve --join-only`.
pub(crate) const VARIABLE: &str = "WEIR_JOIN_ONLY";

/// Returns `true` for a directory that looks like the mount point of a missing volume: it has no
/// entry, not even `lost+found`, and only root may write to it.
pub(crate) fn is_bare_mount_point(data: &Path) -> bool {
    fs::metadata(data).is_ok_and(|metadata| metadata.uid() == 0)
        && fs::read_dir(data).is_ok_and(|mut entries| entries.next().is_none())
        && rustix::fs::access(data, Access::WRITE_OK).is_err()
}

/// Returns `true` if the directory holds a node, and no command is still creating it.
pub(crate) fn has_node(data: &Path) -> Result<bool, DataDirError> {
    match DataDir::holds_node(data) {
        Err(DataDirError::InUse { .. }) => Ok(false),
        holds => holds,
    }
}

/// Waits until another command has created the node, or its volume has been mounted.
pub(crate) async fn wait_for_node(data: &Path) -> anyhow::Result<()> {
    while !has_node(data)? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the command of the deployment guide that gives this node a new join token.
pub(crate) fn how_to_join(config: &Config) -> String {
    let data = config.node.data.display();
    let name = &config.node.name;
    format!(
        "{data} is empty, so {name} waits.\n\
         To give it a new join token, with which it takes its old place if it had one, run this as \
         an operator:\n  \
         weir join-token create | ssh {name} 'WEIR_JOIN_TOKEN=$(cat) docker compose up --detach'"
    )
}

/// Returns the command of the deployment guide that creates a cluster on this node.
pub(crate) fn how_to_found(config: &Config) -> String {
    format!(
        "Only if there is no cluster yet, create it on one machine:\n  \
         ssh {} docker exec weir weir init\n\
         Without Compose, run `weir join` or `weir init` with this node's configuration.",
        config.node.name
    )
}

/// Returns a hint on how to start the node that a command has just created.
pub(crate) fn start_hint(config: &ConfigArgs) -> String {
    match env::var(VARIABLE).as_deref() {
        Ok("true") => {
            "A waiting container now starts the node. If it is stopped: docker compose up --detach"
                .into()
        }
        _ => format!(
            "Start it: weir serve --config {}",
            shell_word(&config.config.to_string_lossy())
        ),
    }
}
