//! Creates the data directory of a new node, for `weir init`, `join`, `serve --create` and `dev`.

pub(super) mod empty_volume;
pub(super) mod first_rules;
pub(super) mod join;
pub(super) mod join_token;
pub(super) mod restore;
pub(super) mod waiting;

use std::{path::PathBuf, time::Duration};

use clap::Args;
use weir_admin::joining::JoinSecret;
use weir_auth::tls::ClusterCa;
use weir_core::{ClusterId, NodeId, clock::unix_now, entropy};
use weir_daemon::{
    config::Config,
    data_dir::{BLOBS, DataDir, Founding, Origin},
};
use weir_metadata::{JoinToken, Settings};
use weir_store::reset_retention_marks;

use self::join::read_secret;
use crate::cli::{duration, shared::terminal::note};

/// Arguments for a secret with which the other nodes of a new cluster join.
#[derive(Args)]
pub(crate) struct JoinSecretArgs {
    /// File with a secret that lets unattended nodes join: at least 32 characters, e.g.
    /// from `openssl rand -hex 32`
    #[arg(
        long,
        visible_alias = "secret",
        value_name = "FILE",
        env = "WEIR_JOIN_SECRET"
    )]
    join_secret: Option<PathBuf>,

    /// Number of nodes that may join with it
    #[arg(
        long,
        value_name = "NUMBER",
        env = "WEIR_JOIN_USES",
        default_value_t = 10,
        requires = "join_secret"
    )]
    join_uses: u32,

    /// How long nodes may join with it, e.g. 1h
    #[arg(long, value_name = "TIME", env = "WEIR_JOIN_VALID", value_parser = duration,
          default_value = "1h", requires = "join_secret")]
    join_valid: Duration,
}

impl JoinSecretArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.join_secret.is_some()
    }

    pub(crate) fn file(&self) -> Option<&std::path::Path> {
        self.join_secret.as_deref()
    }

    pub(crate) fn read(&self) -> anyhow::Result<Option<JoinSecret>> {
        self.join_secret.as_deref().map(read_secret).transpose()
    }

    /// Returns the initial join token of a new cluster, if a secret is given.
    pub(crate) fn token(&self) -> anyhow::Result<Option<JoinToken>> {
        let secret = self.read()?;
        Ok(secret.map(|secret| secret.token(self.join_uses, unix_now(), self.join_valid)))
    }
}

/// Returns the id for a new node. With `keeps_blobs`, detaches the data directory from its lost
/// cluster and reuses its id.
pub(crate) fn id_for(config: &Config, keeps_blobs: bool) -> anyhow::Result<NodeId> {
    if !keeps_blobs {
        return Ok(NodeId::mint(&mut entropy::rng()));
    }
    let node = DataDir::leave_cluster(&config.node.data)?;
    let blobs = config.node.data.join(BLOBS);
    if blobs.exists() {
        // This is only a warning, because a full disk must not prevent the recovery of a cluster.
        if let Err(error) = reset_retention_marks(&config.store, &blobs) {
            let error = anyhow::Error::from(error);
            note(&format!(
                "Data that the old cluster retained may stay on this node for a long time: \
                 {error:#}"
            ));
        }
    }
    Ok(node)
}

/// Creates the first node of a new cluster in the configured data directory.
pub(crate) fn init(
    config: &Config,
    founding: Founding,
    node: NodeId,
    ca: &ClusterCa,
) -> anyhow::Result<ClusterId> {
    check(&founding.settings)?;
    let cluster = ClusterId::mint(&mut entropy::rng());
    let data = &config.node.data;
    let name = &config.node.name;
    DataDir::create(data, cluster, node, name, Origin::Founder(founding), ca)?;
    Ok(cluster)
}

/// Returns advice if no other machine could push to this node.
pub(crate) fn missing_tls(config: &Config) -> Option<&'static str> {
    let is_reachable = config.has_client_tls()
        || config.tls.allow_insecure_push
        || !config.listen.trusted_proxies.is_empty();
    (!is_reachable).then_some(
        "Other machines can push only over TLS: set tls.names to the host names that they use.",
    )
}

/// Validates the settings now. At its first start, the cluster could report them only in the log.
pub(super) fn check(settings: &Settings) -> anyhow::Result<()> {
    let checked = settings.check();
    checked.map_err(|reason| anyhow::anyhow!("settings: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weir_core::{
        blob::{BlobStore, Inventory, Lease, put_bytes},
        disk::RealDisk,
        testing::sample,
    };
    use weir_store::{Capacity, LocalStore};

    use super::*;

    #[tokio::test]
    async fn kept_blobs_lose_the_marks_of_the_lost_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data = dir.path().to_owned();
        config.store.capacity = Capacity::Bytes(64 << 20);
        config.store.segment_bytes = 64 << 10;
        let node = id_for(&config, false).unwrap();
        let ca = ClusterCa::create().unwrap();
        init(&config, Founding::default(), node, &ca).unwrap();
        let blobs = dir.path().join("blobs");
        std::fs::create_dir(&blobs).unwrap();
        let open = || {
            let disk = Arc::new(RealDisk::new(blobs.clone()));
            LocalStore::open(config.store.clone(), disk).unwrap()
        };
        let store = open();
        let kept = put_bytes(&*store, sample(1, 100)).await.unwrap();
        store.find_missing(&[kept], Lease::kept(400)).await.unwrap();
        store.close();
        drop(store);

        assert_eq!(id_for(&config, true).unwrap(), node);
        let held = open().list(&[kept.slot()]).await.unwrap()[0];
        assert_eq!(held.pass, 0);
        assert!(held.lease_seconds > 6 * 24 * 60 * 60, "{held:?}");
    }
}
