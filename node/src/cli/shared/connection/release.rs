//! Rejects a node whose release is too old for this program's commands.
//!
//! Such a node ignores the fields of a request that it does not know. It would, for example, remove
//! all refs that match the rest of a selection.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::bail;
use tonic::body::Body;
use tower::ServiceExt;
use weir_core::types::printable::printable;
use weir_listener::readiness::VERSION_HEADER;
use weir_metadata::ClusterVersion;

use super::{Connection, NodeArgs};

/// `true` once this process has made the check.
static IS_CHECKED: AtomicBool = AtomicBool::new(false);

/// Fails if the node is known to run a release before 1.4.0. Any other trouble is left to the
/// command's own calls.
pub(super) async fn check(node: &NodeArgs, connection: &Connection) -> anyhow::Result<()> {
    if IS_CHECKED.swap(true, Relaxed) {
        return Ok(());
    }
    let request = http::Request::head("/healthz").body(Body::empty())?;
    let health = connection.clone().oneshot(request).await;
    // Release 1.4.0 does not send the header yet, so only its status tells it from earlier ones.
    if health.is_ok_and(|response| !response.headers().contains_key(VERSION_HEADER))
        && let Ok(status) = node.status_on(connection.clone()).await
    {
        let mut nodes = status.nodes.iter().filter(|node| node.is_up());
        if let Some(old) = nodes.find(|node| node.newest_version < ClusterVersion::PREVIOUS.0) {
            bail!(
                "{} runs weir {}, and this program needs nodes of release 1.4.0 or later; upgrade them, or use the \
                 program of their release",
                printable(&old.name),
                printable(&old.version)
            );
        }
    }
    Ok(())
}
