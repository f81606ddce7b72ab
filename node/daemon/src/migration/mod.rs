//! Brings the data directory of an earlier release up to date, before the node starts.
//!
//! ```text
//!   format 1 ──directory──► format 2, cluster version 1 to 14 ──cluster_version──► version 15
//! ```
//!
//! Each step can be killed and repeated. Only `serve` calls this module, and the rest of the node
//! knows nothing of the formats and versions that it handles.

mod cluster_version;
mod directory;
mod format1;
mod ports;

use tokio::{runtime, sync::oneshot};
use weir_core::task::spawn_blocking;

use crate::config::Config;

/// Migrates the node's data directory if it needs that. Dropping the future stops the migration.
pub(crate) async fn run(config: &Config) -> anyhow::Result<()> {
    let config = config.clone();
    let (_waiting, abandoned) = oneshot::channel::<()>();
    // With its own runtime, the migration leaves no task, port or open file behind.
    let migration = move || {
        let steps = async {
            directory::migrate(&config).await?;
            cluster_version::migrate(&config).await
        };
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        runtime.block_on(async {
            tokio::select! {
                migrated = steps => migrated,
                _ = abandoned => Ok(()),
            }
        })
    };
    spawn_blocking(migration).await?
}
