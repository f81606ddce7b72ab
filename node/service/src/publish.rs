//! Publishes refs: stores the closure first, then the ref, never the other way round.
//!
//! For instances in the setting `refs.index_only`, other servers keep the blobs, and only
//! the ref is stored.
//!
//! While a full store rejects uploads, a push that refers to a rejected blob is answered OK
//! and not kept (docs/adr/0006): clients skip the rejected upload and still push the ref,
//! and end their build if that fails. The same goes for a push that contains a purged blob
//! (docs/adr/0022).

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use futures::future::BoxFuture;
use tracing::instrument;
use weir_auth::access::{Denied, Permission, Permit};
use weir_core::{
    Digest,
    blob::{BlobStore, Lease},
};
use weir_proto::cluster::build_entry::Outcome;
use weir_server::listen::caller::Caller;
use weir_state::{
    Command, RefKey, Response,
    consensus::{Consensus, cluster_now},
    refs::RefValue,
    upstreams::identity,
};

use super::{
    Error,
    closure_builder::{ClosureBuilder, ClosureError, Roots, Target},
    copy_error::CopyError,
    rebuilds,
    refs::RefNames,
    settings::ClusterSettings,
};

/// Finds out whether a node of the cluster has just rejected an upload for want of room.
pub type RejectionSource = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// Outcome of a push that is answered OK.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Published {
    Kept,
    /// For this reason: the store has no space for the blobs that it refers to, one of them is
    /// purged, or an access rule says so.
    NotKept(&'static str),
}

/// The state of the cluster on which a closure was built.
#[derive(Clone, Copy)]
struct Basis {
    lease: Lease,
    /// Number of the latest purge of a blob.
    purge: u64,
}

/// Publishes refs.
#[derive(Clone)]
pub struct Publisher {
    closures: ClosureBuilder,
    consensus: Arc<dyn Consensus>,
    store: Arc<dyn BlobStore>,
    settings: ClusterSettings,
    refusals: RejectionSource,
    unkept: Arc<AtomicU64>,
}

impl Publisher {
    pub(crate) fn new(
        closures: ClosureBuilder,
        consensus: Arc<dyn Consensus>,
        store: Arc<dyn BlobStore>,
        refusals: RejectionSource,
    ) -> Self {
        Self {
            closures,
            settings: ClusterSettings::new(&*consensus),
            consensus,
            store,
            refusals,
            unkept: Arc::default(),
        }
    }

    /// Counter of the pushes that were answered OK and not kept.
    pub fn unkept(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.unkept)
    }

    /// Checks that a push of this caller would not fail for lack of a Raft quorum or of a write
    /// quorum of volumes (docs/adr/0017). A full cluster passes, since its pushes end no build,
    /// and so does a caller without the right to push, who is told that by the push itself.
    pub async fn probe(&self, caller: &Caller) -> Result<(), Error> {
        match caller.check(Permission::Push) {
            Ok(Permit::Skip) => return Ok(()),
            Ok(_) => {}
            Err(error @ Denied::NoRules) => return Err(error.into()),
            Err(_) => return Ok(()),
        }
        let volumes = async {
            if self.settings.is_index_only(caller.instance()) {
                return Ok(());
            }
            match self.store.check_writable(caller.keyspace()).await {
                Err(weir_core::Error::Exhausted(_)) => Ok(()),
                outcome => outcome,
            }
        };
        tokio::try_join!(self.consensus.barrier(), volumes)?;
        Ok(())
    }

    /// Sets all names to the target in one step, apart from pinned ones, which stay as they are.
    /// On OK the refs are durable on a majority and applied here, and their closure is durable,
    /// unless the answer is [`Published::NotKept`].
    #[instrument(
        level = "debug",
        skip_all,
        fields(%caller, kind = ?names.kind, size = target.digest().size)
    )]
    pub async fn publish(
        &self,
        caller: &Caller,
        names: &RefNames<'_>,
        target: Target,
        roots: Roots,
        expire_at: Option<u64>,
    ) -> Result<Published, Error> {
        let published = self.push(caller, names, target, roots, expire_at).await?;
        let outcome = match published {
            Published::Kept => Outcome::Pushed,
            Published::NotKept(_) => Outcome::Dropped,
        };
        names.note(caller, outcome);
        Ok(published)
    }

    async fn push(
        &self,
        caller: &Caller,
        names: &RefNames<'_>,
        target: Target,
        roots: Roots,
        expire_at: Option<u64>,
    ) -> Result<Published, Error> {
        if caller.permit(Permission::Push)? == Permit::Skip {
            return Ok(Published::NotKept("an access rule says so"));
        }
        let space = caller.keyspace();
        let (target, roots) = (target.within(space), roots.within(space));
        let index_only = self.settings.is_index_only(caller.instance());
        let keys = names.keys(caller);
        let basis = self.basis(&keys);
        let built = match index_only {
            true => Ok(None),
            false => self.closures.build(target, &roots, basis.lease).await,
        };
        let manifest = match built {
            Ok(manifest) => manifest,
            Err(ClosureError::Purged(blob)) => return Ok(discard(blob, caller)),
            Err(error) if self.is_out_of_space(&error).await => {
                self.unkept.fetch_add(1, Relaxed);
                let digest = target.digest();
                tracing::warn!(%digest, "the store is full: a push was acknowledged but dropped");
                return Ok(Published::NotKept("the store is full"));
            }
            Err(error) => return Err(refuse(error, caller)),
        };
        let value = RefValue {
            digest: target.digest(),
            manifest,
            index_only,
            expire_at,
            pushed_at: cluster_now(&*self.consensus),
            pushed_by: caller.identity(),
        };
        let is_recorded = caller.connection().notes.is_some();
        if let Some(strong) = keys.first().filter(|_| is_recorded && !index_only) {
            let rebuild = rebuilds::detect(&*self.consensus, &*self.store, strong, &value).await;
            caller.connection().note(|noted| noted.rebuild = rebuild);
        }
        let set = self.consensus.state().borrow().push(keys.clone(), value);
        let revision = self.propose(set).await?;
        if index_only {
            return Ok(Published::Kept);
        }
        let purged = self.catch_up(keys, revision, target, &roots, basis).await?;
        Ok(purged.map_or(Published::Kept, |blob| discard(blob, caller)))
    }

    /// Publishes the copy of an upstream's ref, unless the key is pinned or was pushed by a client.
    /// Unlike in a push, every blob below `roots` must be present.
    pub(super) async fn mirror(
        &self,
        key: &RefKey,
        target: Target,
        roots: &Roots,
        upstream: &str,
    ) -> Result<(), CopyError> {
        let keys = vec![key.clone()];
        let basis = self.basis(&keys);
        let closures = self.closures.strict();
        let manifest = closures.build(target, roots, basis.lease).await?;
        let value = self.value(target, manifest, identity(upstream));
        let command = Command::MirrorRefs {
            keys: keys.clone(),
            now: value.pushed_at,
            value,
        };
        let revision = self.propose(command).await?;
        match self.catch_up(keys, revision, target, roots, basis).await? {
            Some(blob) => Err(ClosureError::Purged(blob).into()),
            None => Ok(()),
        }
    }

    /// Publishes the ref of a file that this node has downloaded. The caller needs no permission,
    /// since the ref does not rest on its word.
    pub(super) async fn keep_download(
        &self,
        caller: &Caller,
        key: RefKey,
        file: Digest,
    ) -> Result<(), CopyError> {
        let (keys, target, roots) = (vec![key], Target::Blob(file), Roots::default());
        let basis = self.basis(&keys);
        let manifest = self.closures.build(target, &roots, basis.lease).await?;
        let value = self.value(target, manifest, caller.identity());
        let push = self.consensus.state().borrow().push(keys.clone(), value);
        let revision = self.propose(push).await?;
        self.catch_up(keys, revision, target, &roots, basis).await?;
        Ok(())
    }

    /// The value of a ref that the node itself has fetched.
    fn value(&self, target: Target, manifest: Option<Digest>, pushed_by: String) -> RefValue {
        RefValue {
            digest: target.digest(),
            manifest,
            index_only: false,
            expire_at: None,
            pushed_at: cluster_now(&*self.consensus),
            pushed_by,
        }
    }

    fn basis(&self, keys: &[RefKey]) -> Basis {
        Basis {
            lease: self.settings.lease_of_push(keys),
            purge: self.settings.latest_blob_purge(),
        }
    }

    /// Returns the revision of the command.
    async fn propose(&self, command: Command) -> Result<u64, weir_core::Error> {
        match self.consensus.propose(command).await? {
            Response::Done { revision } => Ok(revision),
            Response::Refused { reason } => Err(weir_core::Error::Invalid(reason)),
        }
    }

    /// Builds the closure of new refs again if their basis has changed. If it contains a purged
    /// blob, removes the refs and returns that blob.
    async fn catch_up(
        &self,
        keys: Vec<RefKey>,
        revision: u64,
        target: Target,
        roots: &Roots,
        basis: Basis,
    ) -> Result<Option<Digest>, weir_core::Error> {
        // A retention pass that has ended meanwhile did not see the ref, and the next one may
        // come to it late. Nor did the search of a purge that has begun meanwhile.
        let now = self.basis(&keys);
        if now.lease.pass <= basis.lease.pass && now.purge == basis.purge {
            return Ok(None);
        }
        match self.closures.build(target, roots, now.lease).await {
            Ok(_) => {}
            Err(ClosureError::Purged(blob)) => {
                let refs = keys.into_iter().map(|key| (key, revision)).collect();
                let why = format!("it contains the purged blob {blob}");
                let removal = self.consensus.state().borrow().removal(refs, &why, Some(0));
                self.consensus.propose(removal).await?;
                return Ok(Some(blob));
            }
            Err(error) => tracing::info!(
                ?error,
                "the next retention pass has to keep what was pushed"
            ),
        }
        Ok(None)
    }

    /// `true` if a closure was not stored since the cluster is full. A client that is rejected a
    /// large blob skips the rest, also a target that would fit, and maybe through another node.
    async fn is_out_of_space(&self, error: &ClosureError) -> bool {
        self.closures.is_out_of_space(error).await
            || (matches!(error, ClosureError::TargetAbsent(_)) && (self.refusals)().await)
    }
}

/// Logs a push that contains a purged blob: whoever sent it still has the content.
fn discard(blob: Digest, caller: &Caller) -> Published {
    tracing::warn!(%blob, %caller, "a push contains a purged blob and is not kept");
    Published::NotKept("it contains a purged blob")
}

/// The value of `refs.index_only` that selects one instance.
pub fn index_setting(instance: &str) -> &str {
    match instance {
        "" => "*",
        named => named,
    }
}

/// The error of a push whose closure was not stored.
pub(super) fn refuse(error: ClosureError, caller: &Caller) -> Error {
    match error {
        ClosureError::TargetAbsent(digest) => Error::TargetAbsent {
            digest,
            instance: caller.instance().to_owned(),
        },
        ClosureError::NotADirectory(digest) => Error::invalid(format!(
            "blob {digest} is neither a Directory nor a Tree message"
        )),
        ClosureError::Purged(digest) => Error::invalid(format!("blob {digest} is purged")),
        ClosureError::Store(error) => error.into(),
    }
}
