//! Mirroring of refs: lookup at upstreams, background copy, and refresh.

mod refresh;

use std::sync::Arc;

use futures::FutureExt;
use weir_core::{Digest, Keyspace};
use weir_listener::{config::ApiConfig, listen::caller::Caller};
use weir_metadata::{
    RefKey, RefKind, RefValue, blocks,
    consensus::{Consensus, cluster_now},
    refs::{ClosureId, RefFlags},
    upstreams::identity,
};
use weir_reapi::artifact::{Format, OPTIONAL, References, in_parts};
use weir_replication::retention::RulesSource;

use crate::{
    closure_builder::{ClosureBuilder, Roots, Target},
    copy_error::CopyError,
    directories::{READ_BATCH_BYTES, read_whole},
    downloads::CHECKSUM,
    jobs::{Job, Jobs},
    mirror::{Remote, lookups::Lookups, refresh::Refresher, with_check_timeout},
    origin::Checksums,
    publish::Publisher,
    read_through::Sources,
    refs::{Hit, aliases},
    sources::{Miss, Reply},
};

/// Serves and copies the refs of upstreams.
pub(crate) struct RefMirror {
    sources: Sources,
    consensus: Arc<dyn Consensus>,
    copier: Arc<Copier>,
    lookups: Lookups<Request, UpstreamHit>,
    /// Background copies of hits that are already served but not yet published.
    copies: Jobs<(RefKey, Keyspace), UpstreamHit>,
    refresher: Refresher<RefKey>,
    rules: RulesSource,
}

/// A ref lookup for the upstreams. Its keys differ only in their URIs.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Request {
    keys: Arc<[RefKey]>,
    space: Keyspace,
    oldest: Option<u64>,
}

/// A ref that was found at an upstream and passed validation.
#[derive(Clone)]
struct UpstreamHit {
    remote: Remote,
    key: RefKey,
    digest: Digest,
}

/// Copies closures and publishes their refs.
struct Copier {
    closures: ClosureBuilder,
    publisher: Publisher,
}

impl RefMirror {
    pub(crate) fn new(
        sources: Sources,
        consensus: Arc<dyn Consensus>,
        closures: ClosureBuilder,
        publisher: Publisher,
        config: &ApiConfig,
    ) -> Arc<Self> {
        Arc::new(Self {
            sources,
            rules: RulesSource::new(consensus.state()),
            consensus,
            copier: Arc::new(Copier {
                closures,
                publisher,
            }),
            lookups: Lookups::new(),
            copies: Jobs::new(config),
            refresher: Refresher::new(config),
        })
    }

    /// Queries the upstreams after a confirmed miss, and queues a background copy of a hit.
    /// `incomplete` lists the closures of local refs that were skipped because of missing blobs.
    pub(crate) async fn find(
        &self,
        caller: &Caller,
        keys: &[RefKey],
        oldest: Option<u64>,
        incomplete: &[ClosureId],
    ) -> Reply<Hit> {
        let remotes = Remote::all(&self.sources, caller);
        if remotes.is_empty() || keys.is_empty() || !keys.iter().all(|key| self.may_mirror(key)) {
            return Err(Miss::Absent);
        }
        let space = caller.keyspace();
        let consensus = &self.consensus;
        let mut pending = keys.iter().filter_map(|key| {
            let found = self.copies.pending(&(key.clone(), space))?;
            let is_allowed =
                found.remote.is_configured() && matches!(found.is_blocked(&**consensus), Ok(false));
            // Only the upstream knows when the ref was pushed.
            (oldest.is_none() && is_allowed).then_some(found)
        });
        if let Some(found) = pending.next() {
            return self.hit(keys, &found, incomplete);
        }
        let request = Request {
            keys: keys.into(),
            space,
            oldest,
        };
        let query_upstream =
            |remote| look_up(Arc::clone(consensus), remote, request.clone()).boxed();
        let found = self
            .lookups
            .find(request.clone(), remotes, query_upstream)
            .await?;
        let copier = Arc::clone(&self.copier);
        let copied = found.clone();
        let job = Job {
            subject: found.key.uri.clone(),
            value: found.clone(),
            bytes: 4 * found.key.text_bytes(),
            delay: self.sources.transfers.activity.quiet(),
            attempt: Box::new(move || Arc::clone(&copier).copy(copied.clone()).boxed()),
        };
        self.copies.submit((found.key.clone(), space), job);
        self.hit(keys, &found, incomplete)
    }

    /// Copies a ref with its closure from the first upstream that has it, and waits for that.
    /// Returns `false` if none has it.
    pub(crate) async fn copy(
        &self,
        caller: &Caller,
        key: &RefKey,
        incomplete: &[ClosureId],
    ) -> Result<bool, CopyError> {
        let request = Request {
            keys: [key.clone()].into(),
            space: caller.keyspace(),
            oldest: None,
        };
        let mut outcome = Ok(false);
        if !self.may_mirror(key) {
            return outcome;
        }
        for remote in Remote::all(&self.sources, caller) {
            let copied = match look_up(Arc::clone(&self.consensus), remote, request.clone()).await {
                Ok(Ok(found)) if !self.shadows_retained(&found, incomplete) => {
                    Arc::clone(&self.copier).copy(found).await
                }
                Ok(_) => continue,
                Err(error) => Err(error),
            };
            outcome = copied.map(|()| true);
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Returns `true` if serving a hit would hide a different, successful build that this cluster
    /// retains under a strong key. `incomplete` lists the closures that the cluster cannot serve
    /// now.
    fn shadows_retained(&self, found: &UpstreamHit, incomplete: &[ClosureId]) -> bool {
        let stored = aliases::stored(&*self.consensus, &found.key).unwrap_or_default();
        let Some((_, held)) = stored.first() else {
            return false;
        };
        let is_archived = self.consensus.state().borrow().is_archived(held);
        incomplete.contains(&held.closure_id())
            && held.value.digest != found.digest
            && !held.flags.intersects(RefFlags::WEAK | RefFlags::FAILED)
            && (is_archived || self.rules.rules().keep_new(&found.key))
    }

    fn may_mirror(&self, key: &RefKey) -> bool {
        let now = cluster_now(&*self.consensus);
        let settings = &self.sources.transfers.settings;
        let local = aliases::stored(&*self.consensus, key);
        key.kind != RefKind::BuildStream1
            && !settings.is_index_only(&key.instance)
            && local.is_ok_and(|local| !local.iter().any(|(_, value)| value.is_pinned_at(now)))
    }

    fn hit(&self, keys: &[RefKey], found: &UpstreamHit, incomplete: &[ClosureId]) -> Reply<Hit> {
        if self.shadows_retained(found, incomplete) {
            return Err(Miss::Unconfirmed);
        }
        Ok(Hit {
            index: keys
                .iter()
                .position(|key| *key == found.key)
                .ok_or(Miss::Unconfirmed)?,
            value: RefValue {
                digest: found.digest,
                manifest: None,
                index_only: false,
                expire_at: None,
                pushed_at: cluster_now(&*self.consensus),
                pushed_by: identity(found.remote.upstream.name()),
            },
            // Until the copy has ended, the upstream decides how long the content stays.
            expires_at: None,
        })
    }
}

/// Queries one upstream for a ref. If the ref's key has a checksum, verifies the file against it.
async fn query_upstream(remote: Remote, request: Request) -> Result<Reply<UpstreamHit>, CopyError> {
    let keys = &request.keys;
    let uris: Vec<_> = keys.iter().map(|key| key.uri.clone()).collect();
    let kind = keys[0].kind;
    let qualifiers = &keys[0].qualifiers;
    let upstream = &remote.upstream;
    let found = upstream.find_ref(kind, &uris, qualifiers, request.oldest);
    let found = found.await?.and_then(|found| {
        Ok(UpstreamHit {
            key: keys.get(found.index).ok_or(Miss::Unconfirmed)?.clone(),
            digest: found.digest.within(request.space),
            remote: remote.clone(),
        })
    });
    if let Ok(found) = &found {
        found.verify_checksum().await?;
    }
    Ok(found)
}

/// Queries an upstream like [`query_upstream`], and also checks that the target and its direct
/// references exist, since refs may outlive their blobs. A value that is blocked in this cluster is
/// reported as absent, even to clusters that mirror this one.
async fn look_up(
    consensus: Arc<dyn Consensus>,
    remote: Remote,
    request: Request,
) -> Result<Reply<UpstreamHit>, CopyError> {
    let found = match query_upstream(remote, request).await? {
        Ok(found) if found.is_blocked(&*consensus)? => return Ok(Err(Miss::Absent)),
        Ok(found) => found,
        miss => return Ok(miss),
    };
    with_check_timeout(async {
        let references = found.references().await?;
        let root = in_parts(&references.trees, !OPTIONAL).first().copied();
        let required = in_parts(&[references.blobs, references.trees].concat(), !OPTIONAL);
        root.inspect(|root| found.remote.copy_top_of_tree(*root));
        Ok(found.remote.check_present(&required).await?)
    })
    .await?;
    Ok(Ok(found))
}

impl UpstreamHit {
    /// `true` if `weir revert` has blocked this value.
    fn is_blocked(&self, consensus: &dyn Consensus) -> Result<bool, CopyError> {
        Ok(blocks::is_blocked(consensus, &self.key, self.digest)?)
    }

    /// Verifies the file against the checksum in the ref's key. Upstreams verify only the checksum
    /// algorithms that they know.
    async fn verify_checksum(&self) -> Result<(), CopyError> {
        let checksum = self
            .key
            .qualifiers
            .iter()
            .find(|(name, _)| name == CHECKSUM);
        let Some((_, text)) = checksum.filter(|_| self.key.kind == RefKind::Blob) else {
            return Ok(());
        };
        let rejected = |reason: &str| CopyError::Permanent(format!("{CHECKSUM} {reason}"));
        let checksums = Checksums::parse(text).ok_or_else(|| rejected("cannot be verified"))?;
        let remote = &self.remote;
        let store = self.remote.store();
        match remote
            .transfers
            .checked_assets
            .matches(&store, self.digest, &checksums)
            .await
        {
            Ok(true) => Ok(()),
            Ok(false) => {
                let upstream = remote.upstream.name();
                let uri = &self.key.uri;
                tracing::warn!(
                    upstream,
                    uri,
                    "the file of an upstream does not match its checksum"
                );
                Err(rejected("does not match"))
            }
            Err(_) => Err(store.explain_miss(self.digest).into()),
        }
    }

    /// Returns the references in the target. A target in an unknown format has none, and is only
    /// checked to be readable.
    async fn references(&self) -> Result<References, CopyError> {
        let remote = &self.remote;
        let target = self.digest;
        let Some(format) = Format::of(self.key.kind, &self.key.uri) else {
            if !remote.transfers.absent(&[target]).await?.is_empty() {
                remote.transfers.probe(&remote.source, target).await?;
            }
            return Ok(References::default());
        };
        if target.size > READ_BATCH_BYTES {
            let problem = format!("message {target} exceeds {READ_BATCH_BYTES} bytes");
            return Err(CopyError::Permanent(problem));
        }
        let store = remote.store();
        let bytes = read_whole(&store, target).await?;
        let bytes = bytes.ok_or_else(|| store.explain_miss(target))?;
        Ok(format.references(&bytes, target.space))
    }
}

impl Copier {
    async fn copy(self: Arc<Self>, found: UpstreamHit) -> Result<(), CopyError> {
        let remote = &found.remote;
        let references = found.references().await?;
        let mut roots = Roots {
            blobs: in_parts(&references.blobs, !OPTIONAL),
            directories: in_parts(&references.trees, !OPTIONAL),
        };
        let mut required = roots.clone();
        let target = if found.key.kind == RefKind::Blob {
            required.blobs.push(found.digest);
            Target::Blob(found.digest)
        } else {
            required.directories.push(found.digest);
            Target::Directory(found.digest)
        };
        remote.copy(&self.closures, &required).await?;
        let required_directories = roots.directories.len();
        if remote.upstream.config().build_trees {
            for tree in in_parts(&references.trees, OPTIONAL) {
                if self.copy_optional(remote, tree).await? {
                    roots.directories.push(tree);
                }
            }
        }
        if !remote.is_configured() {
            return Ok(());
        }
        let key = &found.key;
        let name = remote.upstream.name();
        let published = self.publisher.mirror(key, target, &roots, name).await;
        match published {
            // The closure exceeds a limit with the optional trees, so publish it without them.
            Err(CopyError::Permanent(_)) if roots.directories.len() > required_directories => {
                roots.directories.truncate(required_directories);
                self.publisher.mirror(key, target, &roots, name).await
            }
            published => published,
        }
    }

    /// Copies an optional tree of the ref. Returns `false` if the upstream does not have all of it.
    async fn copy_optional(&self, remote: &Remote, tree: Digest) -> Result<bool, CopyError> {
        let roots = Roots {
            blobs: Vec::new(),
            directories: vec![tree],
        };
        match remote.copy(&self.closures, &roots).await {
            Err(CopyError::Permanent(_)) => Ok(false),
            copied => copied.map(|()| true),
        }
    }
}
