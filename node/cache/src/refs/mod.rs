//! Ref lookup, in the read mode of the cluster (`refs.reads`, guarantee P4).
//!
//! A ref is served only while its closure is complete. For instances in the setting
//! `refs.index_only`, other servers store the blobs, and closures are not checked.
//!
//! An archived ref counts as complete if the archive has its missing blobs. An instance with a
//! fallback is searched together with it. A confirmed miss is passed on to the upstreams of the
//! fallback, or else to those of the instance.
//!
//! Clients rebuild on a miss, but abort their build on any error. So unless the mode is
//! `linearizable`, a lookup that the cluster cannot complete is also a miss, marked as unconfirmed.

pub mod aliases;
mod fallback;
pub mod visibility;

use std::sync::Arc;

use futures::future::OptionFuture;
use tokio::sync::mpsc;
use tracing::instrument;
use weir_auth::access::Denied;
use weir_core::{Keyspace, clock::unix_seconds};
use weir_listener::{
    listen::caller::Caller,
    telemetry::metrics::{Cache, Lookup, Lookups, Unconfirmed},
};
use weir_metadata::{
    ReadMode, Ref, RefKey, RefKind, RefValue,
    consensus::{Consensus, cluster_now},
    freshness::Freshness,
    refs::{ClosureId, artifact_name::PREFIX},
};
use weir_proto::cluster::build_entry::{Cache as Noted, Outcome};
use weir_replication::retention::Suspect;

use self::visibility::Viewpoint;
use super::{
    Error,
    archived_refs::ArchivedRefs,
    build_reader::BuildReader,
    completeness::{Completeness, CompletenessChecker},
    leaderless::Leaderless,
    mirror::RefMirror,
    settings::ClusterSettings,
    sources::Miss,
};

/// Finds refs that are neither expired nor incomplete.
#[derive(Clone)]
pub struct RefFinder {
    consensus: Arc<dyn Consensus>,
    settings: ClusterSettings,
    builds: Arc<BuildReader>,
    completeness: Arc<CompletenessChecker>,
    /// Channel for refs that have lost a blob, which are candidates for removal.
    suspects: mpsc::Sender<Suspect>,
    leaderless: Leaderless,
    archived: Arc<ArchivedRefs>,
    mirror: Arc<RefMirror>,
    lookups: Lookups,
}

/// The names of the refs in one call: one for each URI, all with the same qualifiers and in the
/// caller's instance.
#[derive(Clone, Debug)]
pub struct RefNames<'a> {
    pub kind: RefKind,
    pub uris: &'a [String],
    pub qualifiers: Vec<(String, String)>,
}

impl RefNames<'_> {
    pub(super) fn keys(&self, caller: &Caller) -> Vec<RefKey> {
        let key = |uri| RefKey::new(self.kind, caller.instance(), uri, self.qualifiers.clone());
        self.uris.iter().map(key).collect()
    }

    /// Records the outcome of the call in the build log under the first URI, which is BuildStream's
    /// strong key.
    pub(super) fn note(&self, caller: &Caller, outcome: Outcome) {
        let name = || self.uris.first().map(|uri| without_secrets(uri));
        caller.note(Noted::Refs, outcome, || name().unwrap_or_default());
    }
}

/// Returns a URL without its user information and its query, which may be a signature.
pub fn without_secrets(uri: &str) -> String {
    let Some((scheme, rest)) = uri.split_once("://") else {
        return uri.to_owned();
    };
    let rest = rest.split('?').next().unwrap_or(rest);
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = authority.rsplit('@').next().unwrap_or(authority);
    format!("{scheme}://{host}{path}")
}

/// The keys that a client's fetch looks up, and the conditions that a ref has to meet.
#[derive(Clone, Copy)]
struct RefQuery<'a> {
    keys: &'a [RefKey],
    /// The same keys in the instance's fallback, if the caller may pull there.
    fallback_keys: Option<&'a [RefKey]>,
    space: Keyspace,
    /// Unix time in seconds of the oldest push that the client accepts.
    oldest: Option<u64>,
}

/// A stored ref with its key, and the index of the requested URI that leads to it.
type Candidate = (usize, RefKey, Ref);

/// A ref that a lookup has found.
#[derive(Debug)]
pub struct Hit {
    /// Index of the ref's URI in the request.
    pub index: usize,
    pub value: RefValue,
    /// Unix time in seconds until which the content stays available, if this cluster determines
    /// that.
    pub expires_at: Option<u64>,
}

/// A hit among the cluster's own refs.
struct Stored {
    hit: Hit,
    /// The key of the ref, in the caller's instance or in its fallback.
    key: RefKey,
    is_failure: bool,
}

/// Whether a stored ref is served.
enum Served {
    No,
    /// The ref is served, with this value of [`Hit::expires_at`].
    Until(Option<u64>),
}

/// The outcome of a ref lookup.
#[derive(Debug)]
pub enum RefLookup {
    Hit(Hit),
    /// There is no such ref, as a read barrier and all upstreams have confirmed.
    Absent,
    /// Any other miss after a read barrier, such as that of a ref whose closure is incomplete.
    Miss,
    /// The ref may exist, but cannot be served now.
    Unconfirmed(Unconfirmed),
}

/// The state of one ref lookup across its steps.
struct Progress {
    /// Closures that were found to be incomplete. The keys of one push share a closure, so it is
    /// checked only once, and not again for each key or after the read barrier.
    hidden: Vec<ClosureId>,
    /// The reason to report if the current step fails.
    step: Unconfirmed,
}

impl RefFinder {
    pub(super) fn new(
        consensus: Arc<dyn Consensus>,
        builds: Arc<BuildReader>,
        completeness: CompletenessChecker,
        suspects: mpsc::Sender<Suspect>,
        leaderless: Leaderless,
        archived: Arc<ArchivedRefs>,
        mirror: Arc<RefMirror>,
    ) -> Self {
        Self {
            settings: ClusterSettings::new(&*consensus),
            consensus,
            builds,
            completeness: Arc::new(completeness),
            suspects,
            leaderless,
            archived,
            mirror,
            lookups: Lookups::default(),
        }
    }

    /// Returns the counters of lookups.
    pub fn lookups(&self) -> Lookups {
        self.lookups.clone()
    }

    /// Finds the ref of the first name that has one, in the cluster or else at its upstreams.
    ///
    /// Refs that were pushed before the Unix time `oldest` are ignored.
    pub async fn find(
        &self,
        caller: &Caller,
        names: &RefNames<'_>,
        oldest: Option<u64>,
    ) -> Result<RefLookup, Error> {
        let mirror = Some(&*self.mirror);
        self.look_up(caller, names, oldest, mirror).await
    }

    /// Copies a ref from an upstream unless it is complete in the cluster, and returns `true` if it
    /// has done so. The caller's permissions are not checked.
    pub async fn copy_if_missing(&self, caller: &Caller, key: &RefKey) -> Result<bool, String> {
        let query = RefQuery {
            keys: std::slice::from_ref(key),
            fallback_keys: None,
            space: caller.keyspace(),
            oldest: None,
        };
        let mut progress = Progress {
            hidden: Vec::new(),
            step: Unconfirmed::NoState,
        };
        match self.find_applied(query, &mut progress).await {
            Ok(Some(_)) => Ok(false),
            Ok(None) => self
                .mirror
                .copy(caller, key, &progress.hidden)
                .await
                .map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Finds a ref like [`Self::find`], but without querying upstreams. This is for names that must
    /// not leave the cluster.
    pub(super) async fn find_local(
        &self,
        caller: &Caller,
        names: &RefNames<'_>,
        oldest: Option<u64>,
    ) -> Result<RefLookup, Error> {
        self.look_up(caller, names, oldest, None).await
    }

    #[instrument(name = "find", level = "debug", skip_all, fields(%caller, kind = ?names.kind))]
    async fn look_up(
        &self,
        caller: &Caller,
        names: &RefNames<'_>,
        oldest: Option<u64>,
        mirror: Option<&RefMirror>,
    ) -> Result<RefLookup, Error> {
        let never_fails = self.read_mode() != ReadMode::Linearizable;
        let unconfirmed = |reason| {
            names.note(caller, Outcome::Unreachable);
            self.lookups.count_unconfirmed(reason);
            Ok(RefLookup::Unconfirmed(reason))
        };
        match caller.check_pull() {
            // A miss discloses nothing, whatever the rules turn out to be.
            Err(Denied::NoRules) if never_fails => return unconfirmed(Unconfirmed::NoState),
            Err(Denied::CutOff { .. }) if never_fails => return unconfirmed(Unconfirmed::NoQuorum),
            Err(Denied::CutOff { .. }) => return Err(Denied::CutOff { is_miss: false }.into()),
            checked => checked.inspect_err(|_| names.note(caller, Outcome::Denied))?,
        }
        // When pulling, BuildStream looks up one key at a time, so a lookup of several keys
        // precedes a push.
        if let [first, _, ..] = names.uris
            && first.starts_with(PREFIX)
        {
            caller.connection().note(|noted| noted.precedes_push = true);
        }
        let mut progress = Progress {
            hidden: Vec::new(),
            step: Unconfirmed::NoState,
        };
        let found = self
            .find_anywhere(caller, names, oldest, mirror, &mut progress)
            .await;
        let (outcome, found) = match found {
            Ok(Ok(hit)) => (Lookup::Hit, Ok(RefLookup::Hit(hit))),
            Ok(Err(_)) if !progress.hidden.is_empty() => (Lookup::Incomplete, Ok(RefLookup::Miss)),
            Ok(Err(Miss::Absent)) => (Lookup::Absent, Ok(RefLookup::Absent)),
            Ok(Err(Miss::Unconfirmed)) => (Lookup::Absent, Ok(RefLookup::Miss)),
            Err(error) if never_fails => {
                tracing::debug!(%error, "treating a failed ref lookup as a miss");
                return unconfirmed(progress.step);
            }
            Err(error) => (Lookup::Unreachable, Err(error)),
        };
        self.lookups.count(Cache::Refs, outcome);
        names.note(caller, outcome.into());
        found
    }

    /// Searches the caller's instance and its fallback, and with a `mirror` the upstreams.
    async fn find_anywhere(
        &self,
        caller: &Caller,
        names: &RefNames<'_>,
        oldest: Option<u64>,
        mirror: Option<&RefMirror>,
        progress: &mut Progress,
    ) -> Result<Result<Hit, Miss>, Error> {
        let keys = names.keys(caller);
        let fallback = caller
            .fallback()
            .map(|caller| (names.keys(&caller), caller));
        let query = RefQuery {
            keys: &keys,
            fallback_keys: fallback.as_ref().map(|(keys, _)| &keys[..]),
            space: caller.keyspace(),
            oldest,
        };
        let found = self.find_stored(query, progress).await?;
        let Some(mirror) = mirror else {
            return Ok(found.map(|stored| stored.hit).ok_or(Miss::Absent));
        };
        // An instance with a fallback uses the upstreams of that fallback.
        let (keys, caller) = match &fallback {
            Some((keys, fallback)) => (keys, fallback),
            None => (&keys, caller),
        };
        let found = match found {
            Some(Stored { hit, key, .. }) if key.instance == caller.instance() => {
                match OptionFuture::from(mirror.refresh(caller, &key)).await {
                    Some(true) => self.find_stored(query, progress).await?,
                    _ => return Ok(Ok(hit)),
                }
            }
            // The instance's own failure must not hide what its fallback would get from an upstream.
            Some(Stored {
                hit, is_failure, ..
            }) if is_failure => {
                let copied = mirror.find(caller, &keys[..=hit.index], oldest, &progress.hidden);
                return Ok(Box::pin(copied).await.or(Ok(hit)));
            }
            found => found,
        };
        Ok(match found {
            Some(stored) => Ok(stored.hit),
            // Boxed, so that a hit does not pay for the size of this future.
            None => Box::pin(mirror.find(caller, keys, oldest, &progress.hidden)).await,
        })
    }

    /// Returns the read mode that applies on this node now.
    fn read_mode(&self) -> ReadMode {
        match (self.settings.ref_reads(), self.consensus.freshness()) {
            (_, Freshness::Waived) | (ReadMode::Confirmed, Freshness::Alone) => ReadMode::Available,
            (mode, _) => mode,
        }
    }

    /// Searches the cluster's own refs, and confirms the outcome as the read mode requires.
    async fn find_stored(
        &self,
        query: RefQuery<'_>,
        progress: &mut Progress,
    ) -> Result<Option<Stored>, Error> {
        match self.read_mode() {
            ReadMode::Linearizable => {
                self.consensus.barrier().await?;
                self.find_applied(query, progress).await
            }
            mode => {
                let lookup = self.find_confirmed(query, mode, progress);
                self.leaderless.limit_lookup(lookup).await
            }
        }
    }

    /// Checks the refs that this node has applied while the read barrier is under way, so that a hit
    /// waits only for the slower of the two. In the mode `available`, only a miss needs the barrier.
    async fn find_confirmed(
        &self,
        query: RefQuery<'_>,
        mode: ReadMode,
        progress: &mut Progress,
    ) -> Result<Option<Stored>, Error> {
        let raft = &self.leaderless;
        raft.limit_raft_call(self.consensus.opened()).await?;
        let before = self.candidates(query).await?;
        let first = self.first_served(query, &before, progress);
        let barrier = raft.limit_raft_call(self.consensus.barrier());
        let (found, confirmed) = match mode {
            ReadMode::Available => match first.await? {
                None => (Ok(None), barrier.await),
                hit => return Ok(hit),
            },
            _ => tokio::join!(biased; first, barrier),
        };
        confirmed.inspect_err(|_| progress.step = Unconfirmed::NoQuorum)?;
        match self.candidates(query).await? {
            after if after == before => found,
            after => self.first_served(query, &after, progress).await,
        }
    }

    /// Searches the refs that this node has applied.
    async fn find_applied(
        &self,
        query: RefQuery<'_>,
        progress: &mut Progress,
    ) -> Result<Option<Stored>, Error> {
        let candidates = self.candidates(query).await?;
        self.first_served(query, &candidates, progress).await
    }

    /// Reads the stored refs that could answer a query, in order of preference.
    async fn candidates(&self, query: RefQuery<'_>) -> Result<Vec<Candidate>, Error> {
        let mut candidates = Vec::new();
        for (index, own) in query.keys.iter().enumerate() {
            let stored = match query.fallback_keys {
                None => aliases::stored(&*self.consensus, own)?,
                Some(keys) => {
                    let keys = [own, &keys[index]];
                    Box::pin(fallback::candidates(&*self.consensus, &self.builds, keys)).await?
                }
            };
            candidates.extend(stored.into_iter().map(|(key, found)| (index, key, found)));
        }
        Ok(candidates)
    }

    async fn first_served(
        &self,
        query: RefQuery<'_>,
        candidates: &[Candidate],
        progress: &mut Progress,
    ) -> Result<Option<Stored>, Error> {
        for (index, key, found) in candidates {
            if let Served::Until(expires_at) = self.check(query, key, found, progress).await? {
                return Ok(Some(Stored {
                    key: key.clone(),
                    is_failure: found.is_failure(),
                    hit: Hit {
                        index: *index,
                        expires_at,
                        value: found.value.clone(),
                    },
                }));
            }
        }
        Ok(None)
    }

    /// Checks that a ref is visible to the client, and that its closure is complete.
    async fn check(
        &self,
        query: RefQuery<'_>,
        key: &RefKey,
        found: &Ref,
        Progress { hidden, step }: &mut Progress,
    ) -> Result<Served, Error> {
        let now = cluster_now(&*self.consensus);
        let is_index = self.settings.is_index_only(&key.instance);
        if hidden.contains(&found.closure_id()) || !query.may_be_shown(key, found, now, is_index) {
            return Ok(Served::No);
        }
        let expire_at = visibility::expiry(found);
        if is_index {
            return Ok(Served::Until(expire_at));
        }
        *step = Unconfirmed::Unreadable;
        let checked = self.completeness.check(key, found).await;
        let is_complete = matches!(checked, Ok(Completeness::Complete { .. }));
        let is_archived = !is_complete && self.settings.relies_on_archive(key, found);
        if is_archived && Box::pin(self.archived.serve(found)).await {
            return Ok(Served::Until(expire_at));
        }
        match checked? {
            Completeness::Complete { leased_until } => {
                let leased_until = unix_seconds(leased_until);
                let end = expire_at.map_or(leased_until, |end| end.min(leased_until));
                return Ok(Served::Until(Some(end)));
            }
            Completeness::Missing(absent) if !is_archived => {
                // If the queue is full, the next fetch reports the ref again.
                let _ = self.suspects.try_send(Suspect {
                    key: key.clone(),
                    revision: found.revision,
                    blobs: vec![absent],
                });
            }
            // Do not report an archived ref for removal: its blobs may have been evicted, and the
            // bucket may become reachable again.
            Completeness::Missing(_) | Completeness::Unknown => {}
        }
        hidden.push(found.closure_id());
        Ok(Served::No)
    }
}

impl RefQuery<'_> {
    /// `true` if a ref is visible to the client, and not older than it accepts.
    fn may_be_shown(&self, key: &RefKey, found: &Ref, now: u64, is_index: bool) -> bool {
        let viewpoint = Viewpoint {
            now,
            space: self.space,
            is_index,
        };
        let too_old = (self.oldest).is_some_and(|oldest| found.value.pushed_at < oldest);
        !too_old && viewpoint.check(key, found).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use weir_core::Digest;

    use super::*;

    #[test]
    fn the_noted_name_of_a_url_has_no_credentials() {
        for (uri, noted) in [
            ("urn:a@b?c", "urn:a@b?c"),
            ("https://u:p@ss@host/a@1.tgz?sig=s", "https://host/a@1.tgz"),
            ("https://host?sig=s@t/u", "https://host"),
        ] {
            assert_eq!(without_secrets(uri), noted);
        }
    }

    #[test]
    fn refs_end_and_age() {
        let found = |expire_at, pushed_at| {
            let value = RefValue {
                digest: Digest::of(b"a"),
                manifest: None,
                index_only: false,
                expire_at,
                pushed_at,
                pushed_by: String::new(),
            };
            Ref::new(value, 1)
        };
        for (expire_at, pushed_at, oldest, expected) in [
            (None, 50, None, true),
            (Some(101), 50, None, true),
            (Some(100), 50, None, false),
            (Some(0), 50, None, false),
            (None, 50, Some(50), true),
            (None, 50, Some(51), false),
            (Some(99), 50, Some(10), false),
        ] {
            let found = found(expire_at, pushed_at);
            let mut query = RefQuery {
                keys: &[],
                fallback_keys: None,
                space: Keyspace::SHARED,
                oldest,
            };
            let key = RefKey::new(RefKind::Blob, "", "urn:a", Vec::new());
            let shown = query.may_be_shown(&key, &found, 100, false);
            assert_eq!(shown, expected, "{found:?} {oldest:?}");
            query.space = Keyspace::of_namespace(1);
            assert!(!query.may_be_shown(&key, &found, 100, false));
        }
    }
}
