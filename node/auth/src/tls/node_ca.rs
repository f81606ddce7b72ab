//! A running node's part in a rotation of the cluster CA.
//!
//! A node takes the phase from the Raft state, after a read barrier, and never from the caller, so
//! a delayed call cannot undo a later phase. It writes `ca.pem` before it changes its TLS
//! configuration or responds, so a restart never reverts a phase that it has confirmed.

use std::{path::PathBuf, sync::Arc};

use anyhow::Context;
use tokio::sync::Mutex;
use weir_core::task::{spawn, spawn_blocking};
use weir_metadata::{authority::CaId, consensus::Consensus};

use super::{ClusterCa, IssuedNames, NodeTls, Tls};

/// The cluster CA of a running node, with everything that depends on it.
pub struct NodeCa {
    file: PathBuf,
    peer_tls: Arc<NodeTls>,
    /// The client port's TLS configuration and the names in its certificate, if the node issues
    /// that certificate itself.
    client_tls: Option<(Arc<Tls>, Vec<String>)>,
    consensus: Arc<dyn Consensus>,
    /// `true` if the file is known to be durable and to match the CA in memory. An earlier process
    /// may have been killed before it synced the file. The lock is held during a rotation step.
    is_synced: Mutex<bool>,
}

impl NodeCa {
    pub fn new(
        file: PathBuf,
        peer_tls: Arc<NodeTls>,
        client_tls: Option<(Arc<Tls>, Vec<String>)>,
        consensus: Arc<dyn Consensus>,
    ) -> Arc<Self> {
        Arc::new(Self {
            file,
            peer_tls,
            client_tls,
            consensus,
            is_synced: Mutex::new(false),
        })
    }

    pub fn peer_tls(&self) -> &NodeTls {
        &self.peer_tls
    }

    /// Returns the PEM certificates that clients have to trust, or `None` if the node does not
    /// issue its own certificate for the client port.
    pub fn client_bundle(&self) -> Option<String> {
        let bundle = |_| self.peer_tls.ca().client_bundle();
        self.client_tls.as_ref().map(bundle)
    }

    /// Returns the hosts for which clients need [`Self::client_bundle`].
    pub fn issued_names(&self) -> IssuedNames {
        match &self.client_tls {
            Some((tls, names)) => tls.issued_names(names),
            None => IssuedNames::Only(Vec::new()),
        }
    }

    /// Applies the committed phase of the rotation to the CA `id`. The first phase requires that CA
    /// in `new`.
    pub async fn step(self: &Arc<Self>, id: CaId, new: Option<ClusterCa>) -> anyhow::Result<()> {
        // Run in a separate task, so that a cancelled call does not release the lock during a
        // write.
        let this = Arc::clone(self);
        spawn(async move { this.run_step(id, new).await }).await?
    }

    async fn run_step(&self, id: CaId, new: Option<ClusterCa>) -> anyhow::Result<()> {
        let mut is_synced = self.is_synced.lock().await;
        self.consensus.barrier().await?;
        let rotation = self.consensus.state().borrow().authority.rotation;
        let rotation = rotation.filter(|rotation| rotation.ca == id);
        let rotation = rotation.context("this rotation is not in progress")?;
        let before = self.peer_tls.ca();
        let after = before.after(rotation, new)?;
        if *is_synced && after == before {
            return Ok(());
        }
        *is_synced = false;
        let content = after.clone();
        let file = self.file.clone();
        spawn_blocking(move || content.write(&file)).await??;
        if let Some((tls, names)) = &self.client_tls
            && !after.has_client_ca_of(&before)
        {
            tls.reissue(after.issue_for_clients(names.clone())?)?;
        }
        self.peer_tls.install(after)?;
        *is_synced = true;
        let phase = rotation.phase.name();
        tracing::info!(ca = %id, phase, "completed a phase of the CA rotation");
        Ok(())
    }
}

#[cfg(any(test, feature = "testing"))]
impl NodeCa {
    /// Creates a CA for node 1 of cluster 1, with a file path that cannot be written.
    pub fn unwritable(consensus: Arc<dyn Consensus>) -> Arc<Self> {
        let ids = (weir_core::ClusterId(1), weir_core::NodeId(1));
        let mode = crate::tls::PeerTlsMode::Required;
        let ca = ClusterCa::create().unwrap();
        let tls = NodeTls::new(mode, &ca, ids, consensus.state()).unwrap();
        Self::new("/dev/null/ca.pem".into(), tls, None, consensus)
    }
}
