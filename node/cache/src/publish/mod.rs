//! Publishes refs: stores the closure first, then the ref, never the other way round.
//!
//! For instances in the setting `refs.index_only`, other servers store the blobs, and only the ref
//! is stored here.
//!
//! While a full store rejects uploads, a push that refers to a rejected blob is acknowledged with
//! OK but not stored (docs/design/clients.md#pushes-to-a-full-cache): clients skip the rejected
//! upload and still push the ref, and abort their build if that fails. The same applies to a push
//! that contains a purged blob (docs/design/retention.md#purges), and to one that would replace a
//! protected ref (docs/design/retention.md#deciding-a-push). Only the push of a release fails for
//! lack of space.

mod guard;

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use futures::future::BoxFuture;
use tracing::instrument;
use weir_auth::access::{Denied, Permission, Permit};
use weir_core::{
    Digest,
    blob::{BlobStore, Lease},
};
use weir_listener::{listen::caller::Caller, telemetry::metrics::DroppedPushes};
use weir_metadata::{
    Command, RefFlags, RefKey,
    consensus::{Consensus, cluster_now},
    history::CONTAINS_PURGED_BLOB,
    push::{Push, PushedName},
    refs::RefValue,
    upstreams::identity,
};
use weir_proto::cluster::build_entry::Outcome;

pub(crate) use self::guard::PushGuard;
use super::{
    Error,
    closure_builder::{ClosureBuilder, ClosureError, Roots, Target},
    copy_error::CopyError,
    rebuilds,
    refs::{RefNames, aliases::pushed_keys},
    settings::ClusterSettings,
};

const REFS_ARE_FULL: &str = "the refs take all the space that they may";

/// Function that reports whether any node has recently rejected an upload because it is full.
pub type RejectionSource = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// The limits on what pushes may add, which depend on the reports of all members.
pub trait PushLimits: Send + Sync {
    /// Returns `true` while retained blobs take all the space that they may.
    fn is_retention_full(&self) -> bool;

    /// Returns the size that all refs together may have.
    fn ref_limit_bytes(&self) -> u64;
}

/// Outcome of a push that is acknowledged with OK.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Published {
    Kept,
    /// The refs are stored, but their rule does not retain them, because of the build reserve.
    NotRetained,
    /// The push was dropped, for the given reason: the store has no space for its blobs, one of
    /// them is purged, it would replace a protected ref, or an access rule discards it.
    NotKept(&'static str),
}

/// The parts of the cluster's state that a closure was built against.
#[derive(Clone, Copy)]
struct Basis {
    lease: Lease,
    /// Number of the latest purge of a blob.
    purge: u64,
}

/// A push whose closure is stored, but that has not been proposed to Raft yet.
struct Prepared<'a> {
    push: Push,
    target: Target,
    roots: &'a Roots,
    basis: Basis,
}

/// The service that stores the closures of pushes and publishes their refs.
#[derive(Clone)]
pub struct Publisher {
    closures: ClosureBuilder,
    consensus: Arc<dyn Consensus>,
    store: Arc<dyn BlobStore>,
    settings: ClusterSettings,
    rejections: RejectionSource,
    guard: Arc<PushGuard>,
    limits: Arc<OnceLock<Weak<dyn PushLimits>>>,
    unkept: Arc<AtomicU64>,
    dropped: DroppedPushes,
}

impl Publisher {
    pub(crate) fn new(
        closures: ClosureBuilder,
        consensus: Arc<dyn Consensus>,
        store: Arc<dyn BlobStore>,
        guard: PushGuard,
        rejections: RejectionSource,
    ) -> Self {
        Self {
            closures,
            settings: ClusterSettings::new(&*consensus),
            consensus,
            store,
            rejections,
            guard: Arc::new(guard),
            limits: Arc::default(),
            unkept: Arc::default(),
            dropped: DroppedPushes::default(),
        }
    }

    /// Makes pushes observe these limits. Only the first call counts.
    pub fn set_limits(&self, limits: Weak<dyn PushLimits>) {
        let _ = self.limits.set(limits);
    }

    fn limits(&self) -> Option<Arc<dyn PushLimits>> {
        self.limits.get()?.upgrade()
    }

    /// Returns `true` if one of these names is new, and the refs have reached their limit.
    fn exceeds_ref_limit(&self, names: &[PushedName]) -> bool {
        let is_new = |name: &PushedName| matches!(self.consensus.applied_ref(&name.key), Ok(None));
        match self
            .limits()
            .map_or(u64::MAX, |limits| limits.ref_limit_bytes())
        {
            // Even a replacement takes space in the log.
            0 => true,
            limit => self.consensus.ref_bytes() >= limit && names.iter().any(is_new),
        }
    }

    /// Returns the counter of pushes that were acknowledged but dropped because the store is full.
    pub fn unkept(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.unkept)
    }

    /// Returns the counters of pushes that were dropped to protect a ref.
    pub fn dropped(&self) -> DroppedPushes {
        self.dropped.clone()
    }

    /// Checks that a push by this caller would not fail for a missing Raft quorum or a missing
    /// write quorum of volumes (docs/design/clients.md#degraded-clusters). A full cluster passes,
    /// since its pushes do not abort builds. So does a caller without push permission, who gets
    /// that error from the push itself.
    pub async fn probe(&self, caller: &Caller) -> Result<(), Error> {
        match caller.check(Permission::Push) {
            Ok(Permit::Skip) => return Ok(()),
            Ok(_) => {}
            Err(error @ (Denied::NoRules | Denied::CutOff { .. })) => return Err(error.into()),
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

    /// Atomically points all names at the target, except pinned refs, which stay unchanged. On
    /// success the refs are durable on a majority and applied on this node, and their closure is
    /// durable, unless the result is [`Published::NotKept`].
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
            Published::Kept | Published::NotRetained => Outcome::Pushed,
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
        let target = target.within(space);
        let roots = roots.within(space);
        let index_only = self.settings.is_index_only(caller.instance());
        let mut flags = RefFlags::empty();
        flags.set(RefFlags::UNRETAINED, caller.is_provisional());
        let keys = pushed_keys(&*self.consensus, names.keys(caller), target.digest()).await?;
        let names = self.settings.pushed_names(keys, flags);
        let mut push = self.draft(
            names,
            target,
            caller.connection().identity.with_aliases(),
            Some(caller),
        );
        (push.value.index_only, push.value.expire_at) = (index_only, expire_at);
        let is_release = self.settings.is_release(&push.names);
        let no_space = |reason| {
            if is_release {
                return Err(Error::ReleaseNotStored(reason));
            }
            self.unkept.fetch_add(1, Relaxed);
            let digest = target.digest();
            tracing::warn!(%digest, "{reason}: a push was acknowledged but dropped");
            Ok(Published::NotKept(reason))
        };
        if self.exceeds_ref_limit(&push.names) {
            return no_space(REFS_ARE_FULL);
        }
        let prepared = if is_release {
            self.prepare_release(push, target, &roots).await
        } else {
            self.prepare(&self.closures, push, target, &roots).await
        };
        let prepared = match prepared {
            Ok(prepared) => prepared,
            Err(ClosureError::Purged(blob)) => return Ok(discard(blob, caller)),
            Err(error) if self.is_out_of_space(&error).await => {
                return no_space("the store is full");
            }
            Err(error) => return Err(to_service_error(error, caller)),
        };
        if self.is_unretained_release(&prepared.push.names)? {
            return Err(Error::ReleaseNotStored(
                "the limit of build_reserve is reached",
            ));
        }
        let Push { names, value, .. } = &prepared.push;
        let is_recorded = caller.connection().notes.is_some();
        if let Some(strong) = names.first().filter(|_| is_recorded && !index_only) {
            let rebuild =
                rebuilds::detect(&*self.consensus, &*self.store, &strong.key, value).await;
            caller.connection().note(|noted| noted.rebuild = rebuild);
        }
        match self.commit(prepared).await {
            Err(ClosureError::Purged(blob)) => Ok(discard(blob, caller)),
            published => published.map_err(|error| to_service_error(error, caller)),
        }
    }

    /// Publishes the copy of an upstream's ref under the same rules as a push. In addition, it
    /// never replaces a ref that a client pushed, unless that is a failed build. Every blob below
    /// `roots` must be present.
    pub(super) async fn mirror(
        &self,
        key: &RefKey,
        target: Target,
        roots: &Roots,
        upstream: &str,
    ) -> Result<(), CopyError> {
        let keys = pushed_keys(&*self.consensus, vec![key.clone()], target.digest()).await?;
        let names = self.settings.pushed_names(keys, RefFlags::empty());
        if self.exceeds_ref_limit(&names) {
            return Err(CopyError::Permanent(REFS_ARE_FULL.into()));
        }
        let push = self.draft(names, target, identity(upstream), None);
        let prepared = self
            .prepare(&self.closures.strict(), push, target, roots)
            .await?;
        self.commit(prepared).await?;
        Ok(())
    }

    /// Publishes the ref of a file that this node has downloaded. The caller needs no permission,
    /// since the content does not come from the caller. But retention rules apply to the ref only
    /// if the caller may push.
    pub(super) async fn keep_download(
        &self,
        caller: &Caller,
        key: RefKey,
        file: Digest,
    ) -> Result<(), CopyError> {
        let target = Target::Blob(file);
        let roots = Roots::default();
        let mut flags = RefFlags::empty();
        // If the ref is already retained, it stays so, and the new blob has to get a retention
        // mark.
        let held = self.consensus.applied_ref(&key)?;
        if (caller.check(Permission::Push) != Ok(Permit::Keep) || caller.is_provisional())
            && held.is_none_or(|held| held.flags.contains(RefFlags::UNRETAINED))
        {
            flags = RefFlags::UNRETAINED;
        }
        let names = self.settings.pushed_names(vec![key], flags);
        // The file itself is stored, and a checksum finds it without a ref.
        if self.exceeds_ref_limit(&names) {
            return Ok(());
        }
        let push = self.draft(
            names,
            target,
            caller.connection().identity.with_aliases(),
            Some(caller),
        );
        self.commit(self.prepare(&self.closures, push, target, &roots).await?)
            .await?;
        Ok(())
    }

    /// Creates a push that has no manifest yet.
    fn draft(
        &self,
        names: Vec<PushedName>,
        target: Target,
        pushed_by: String,
        caller: Option<&Caller>,
    ) -> Push {
        let now = cluster_now(&*self.consensus);
        let address = caller.and_then(|caller| caller.connection().address);
        Push {
            names,
            value: RefValue {
                digest: target.digest(),
                manifest: None,
                index_only: false,
                expire_at: None,
                pushed_at: now,
                pushed_by,
            },
            now,
            address: address
                .map(|address| address.ip().to_canonical().to_string())
                .unwrap_or_default(),
        }
    }

    /// Determines what kind of build a push contains, and stores its closure.
    async fn prepare<'a>(
        &self,
        closures: &ClosureBuilder,
        mut push: Push,
        target: Target,
        roots: &'a Roots,
    ) -> Result<Prepared<'a>, ClosureError> {
        let inspected = if push.value.index_only {
            Ok(None)
        } else {
            self.guard.inspect(&mut push.names, target.digest()).await
        };
        let is_at_limit = || {
            self.limits()
                .is_some_and(|limits| limits.is_retention_full())
        };
        if !push.value.index_only
            && is_at_limit()
            && self.settings.lease_of_push(&push.names).pass > 0
        {
            push.names
                .iter_mut()
                .for_each(|name| name.flags |= RefFlags::OVER_LIMIT);
        }
        let basis = self.basis(&push.names);
        if !push.value.index_only {
            let informed = inspected
                .clone()
                .ok()
                .flatten()
                .map(|message| closures.with_message(message));
            let closures = informed.as_ref().unwrap_or(closures);
            push.value.manifest = closures.build(target, roots, basis.lease).await?;
        }
        if inspected.is_err() {
            // The target is present by now, so inspect it again. An unreadable target is an error,
            // because it might be a failed build.
            match self.guard.inspect(&mut push.names, target.digest()).await {
                Ok(_) | Err(weir_core::Error::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Prepared {
            push,
            target,
            roots,
            basis,
        })
    }

    /// Like [`Self::prepare`], but an absent blob is an error if a full store may have rejected it.
    async fn prepare_release<'a>(
        &self,
        push: Push,
        target: Target,
        roots: &'a Roots,
    ) -> Result<Prepared<'a>, ClosureError> {
        let strict = self.closures.strict();
        match self.prepare(&strict, push.clone(), target, roots).await {
            Err(error @ ClosureError::TargetAbsent(_)) if !self.is_out_of_space(&error).await => {
                self.prepare(&self.closures, push, target, roots).await
            }
            prepared => prepared,
        }
    }

    /// Returns `true` if a release would be stored beyond the limit of the build reserve, where it
    /// can be evicted. A ref that is already retained stays so.
    fn is_unretained_release(&self, names: &[PushedName]) -> Result<bool, Error> {
        let is_over_limit = |flags: RefFlags| flags.contains(RefFlags::OVER_LIMIT);
        let Some(strong) = names.first().filter(|name| is_over_limit(name.flags)) else {
            return Ok(false);
        };
        let held = self.consensus.applied_ref(&strong.key)?;
        Ok(self.settings.is_release(names) && held.is_none_or(|value| is_over_limit(value.flags)))
    }

    async fn commit(&self, prepared: Prepared<'_>) -> Result<Published, ClosureError> {
        let Prepared {
            push,
            target,
            roots,
            basis,
        } = prepared;
        let mut names = push.names.clone();
        let index_only = push.value.index_only;
        match self.guard.commit(push).await? {
            Ok(_) if index_only => {}
            Ok(revision) => {
                let unretained = self.confirm_over_limit(&mut names, revision)?;
                self.catch_up(names, revision, target, roots, basis).await?;
                if let Some(uri) = unretained {
                    tracing::warn!(
                        ?uri,
                        "a push is cached but not retained, because of build_reserve"
                    );
                    return Ok(Published::NotRetained);
                }
            }
            Err(reason) => {
                self.dropped.count(reason);
                let uri = names.first().map_or("", |name| &name.key.uri);
                tracing::warn!(?uri, %reason, "a push was acknowledged but dropped");
                return Ok(Published::NotKept(reason.text()));
            }
        }
        Ok(Published::Kept)
    }

    /// Gives names that were pushed beyond the limit their stored flags: one that was retained
    /// before stays so, and its new closure needs marks. Returns the first URI if its ref is
    /// not retained.
    fn confirm_over_limit(
        &self,
        names: &mut [PushedName],
        revision: u64,
    ) -> Result<Option<String>, ClosureError> {
        let mut unretained = None;
        for (position, name) in names.iter_mut().enumerate() {
            // The push has not changed a pinned ref, so there is nothing to report about it.
            if name.flags.contains(RefFlags::OVER_LIMIT)
                && let Some(stored) = self.consensus.applied_ref(&name.key)?
                && stored.revision == revision
            {
                name.flags = stored.flags;
                if position == 0 && stored.flags.contains(RefFlags::OVER_LIMIT) {
                    unretained = Some(name.key.uri.clone());
                }
            }
        }
        Ok(unretained)
    }

    fn basis(&self, names: &[PushedName]) -> Basis {
        Basis {
            lease: self.settings.lease_of_push(names),
            purge: self.settings.latest_blob_purge(),
        }
    }

    /// Rebuilds the closure of newly published refs if a retention pass or a purge has happened
    /// since it was built. If it contains a purged blob, removes the refs and fails.
    async fn catch_up(
        &self,
        names: Vec<PushedName>,
        revision: u64,
        target: Target,
        roots: &Roots,
        basis: Basis,
    ) -> Result<(), ClosureError> {
        // A retention pass that ended in the meantime did not see the ref, and the next one may
        // reach it late. The search of a purge that began in the meantime did not see it either.
        let now = self.basis(&names);
        if now.lease.pass <= basis.lease.pass && now.purge == basis.purge {
            return Ok(());
        }
        match self.closures.build(target, roots, now.lease).await {
            Ok(_) => {}
            Err(ClosureError::Purged(blob)) => {
                let refs = names.into_iter().map(|name| (name.key, revision)).collect();
                let reason = format!("{CONTAINS_PURGED_BLOB} {blob}");
                let removal = Command::removal(refs, &reason, Some(0));
                self.consensus.propose(removal).await?;
                return Err(ClosureError::Purged(blob));
            }
            Err(error) => tracing::info!(
                ?error,
                "cannot mark the blobs of a push; leaving that to the next retention pass"
            ),
        }
        Ok(())
    }

    /// Returns `true` if a closure was not stored because the cluster is full. Once a large blob is
    /// rejected, a client skips its remaining uploads, even a target that would fit, and the
    /// rejection may have happened on another node.
    async fn is_out_of_space(&self, error: &ClosureError) -> bool {
        self.closures.is_out_of_space(error).await
            || (matches!(error, ClosureError::TargetAbsent(_)) && (self.rejections)().await)
    }
}

/// Drops a push that contains a purged blob. This is logged, because the sender still has the
/// content.
fn discard(blob: Digest, caller: &Caller) -> Published {
    tracing::warn!(%blob, %caller, "a push was dropped because it contains a purged blob");
    Published::NotKept("it contains a purged blob")
}

/// Returns the value of `refs.index_only` that selects this instance.
pub fn index_setting(instance: &str) -> &str {
    match instance {
        "" => "*",
        named => named,
    }
}

/// Converts the error of a push whose closure was not stored.
pub(super) fn to_service_error(error: ClosureError, caller: &Caller) -> Error {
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
