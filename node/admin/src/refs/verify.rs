//! `weir ref verify`: checks every blob of the selected refs, on the nodes and in the archive.

use std::{
    collections::{BTreeSet, HashSet},
    num::NonZeroUsize,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use futures::{StreamExt, TryStreamExt, stream};
use lru::LruCache;
use tonic::Status;
use weir_core::{
    Digest, Error,
    blob::{SMALL_BLOB_BYTES, Stage},
    memory,
};
use weir_proto::cluster::{VerifiedRef, VerifyRefsRequest, VerifyRefsResponse};
use weir_replication::retention::{RulesSource, report_damage};
use weir_state::{ClusterState, Ref, RefKey, damage::Damage};

use crate::{
    refs::{
        Refs,
        damage::{Checker, unreadable},
        pins::Actor,
        row,
    },
    sources::archive::{Updates, with_progress},
    to_status,
};

/// Blobs that are looked for at once, and that are read at once.
const LOOKUPS: usize = 32;
const READS: usize = 4;

/// Blobs whose copies are remembered, so that those which refs share are checked once: 12 MB.
const REMEMBERED_BLOBS: NonZeroUsize = NonZeroUsize::new(100_000).unwrap();

/// Most missing blobs that a result names.
const NAMED_BLOBS: usize = 5;

/// The copies of a blob on the nodes; of a chunked blob, those of the part that has the fewest.
#[derive(Clone, Copy)]
struct Copies {
    nodes: u32,
    zones: u32,
    /// `true` if a node that did not respond may have another one.
    may_be_more: bool,
}

/// One run of the command.
struct Run<'a> {
    job: &'a Refs,
    checker: Checker<'a>,
    reads: bool,
    known: LruCache<Digest, Copies>,
    checked_blobs: &'a AtomicU64,
}

impl Refs {
    /// `may_see` selects the instances that the operator may know of.
    pub(crate) async fn verify_refs(
        self: &Arc<Self>,
        request: VerifyRefsRequest,
        may_see: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Result<Updates<VerifyRefsResponse>, Status> {
        let filter = request.filter.unwrap_or_default();
        let selection = self.selection(filter, Actor::Operator).await?;
        let (job, counter) = (Arc::clone(self), Arc::<AtomicU64>::default());
        let checked_blobs = Arc::clone(&counter);
        let message = move |verified| VerifyRefsResponse {
            checked_blobs: counter.load(Relaxed),
            verified,
        };
        let progress = message.clone();
        Ok(with_progress(
            move || progress(None),
            |sender| async move {
                let mut run = Run {
                    job: &job,
                    checker: job.checker(),
                    reads: request.read,
                    known: LruCache::sparse(memory::scaled_entries(REMEMBERED_BLOBS)),
                    checked_blobs: &checked_blobs,
                };
                let mut pages = pin!(job.pages(&selection, false));
                while let Some(page) = pages.try_next().await? {
                    for one in page.into_iter().filter(|one| may_see(&one.key.instance)) {
                        let verified = run.verify(one.key, one.found).await?;
                        let _ = sender.send(Ok(message(Some(verified)))).await;
                    }
                }
                Ok(message(None))
            },
        ))
    }

    /// Looks for the copies of a blob and, if it `reads`, hashes one of them.
    async fn copies_of(&self, state: &ClusterState, blob: Digest, reads: bool) -> Copies {
        let mut copies = self.locate(state, blob).await;
        match self
            .retention
            .stored_as(&[blob])
            .await
            .map(|mut it| it.remove(&blob))
        {
            Ok(Some(list)) => {
                let parts = stream::iter(list.parts().collect::<BTreeSet<_>>());
                let mut parts = parts.map(|part| self.locate(state, part)).buffered(LOOKUPS);
                while let Some(part) = parts.next().await {
                    copies = copies.fewest(part);
                }
            }
            Ok(None) => {}
            Err(_) => copies = Copies::none(true),
        }
        if copies.nodes == 0 || blob.size > SMALL_BLOB_BYTES {
            // Lookups can miss a copy that is moving, or find the record of chunks that are gone.
            let presence = self.retention.presence([blob].into()).await;
            if presence.lost.contains(&blob) {
                return Copies::none(false);
            }
        }
        if reads && copies.nodes > 0 {
            return match self.read_through(blob).await {
                Ok(()) => copies,
                Err(error) => Copies::none(!matches!(error, Error::NotFound(_))),
            };
        }
        copies.may_be_more |= copies.nodes == 0;
        copies
    }

    async fn locate(&self, state: &ClusterState, blob: Digest) -> Copies {
        let responses = self.retention.locate(blob).await;
        let holders = responses
            .iter()
            .filter(|it| matches!(it.idle_seconds, Ok(Some(_))));
        let zones = holders.clone().filter_map(|it| state.members.get(&it.node));
        Copies {
            nodes: holders.count() as u32,
            zones: zones
                .map(|member| &member.zone)
                .collect::<HashSet<_>>()
                .len() as u32,
            may_be_more: responses.iter().any(|it| it.idle_seconds.is_err()),
        }
    }

    async fn read_through(&self, blob: Digest) -> Result<(), Error> {
        let (mut bytes, mut stage) = (self.retention.read(blob).await?, Stage::new(blob));
        while let Some(buffer) = bytes.try_next().await? {
            stage.update(&buffer)?;
            tokio::task::yield_now().await;
        }
        stage.finish().map(drop)
    }
}

impl Copies {
    fn none(may_be_more: bool) -> Self {
        Self {
            nodes: 0,
            zones: 0,
            may_be_more,
        }
    }

    fn fewest(self, other: Self) -> Self {
        Self {
            nodes: self.nodes.min(other.nodes),
            zones: self.zones.min(other.zones),
            may_be_more: self.may_be_more || other.may_be_more,
        }
    }
}

impl Run<'_> {
    async fn verify(&mut self, key: RefKey, found: Ref) -> Result<VerifiedRef, Status> {
        let consensus = &*self.job.cluster.consensus;
        let state = consensus.state().borrow().clone();
        let (is_archived, is_pinned) = (
            state.is_archived(&found),
            found.is_pinned_at(self.job.cluster.now()),
        );
        let is_wanted = is_pinned
            || RulesSource::new(consensus.state())
                .rules()
                .may_archive(&key);
        let mut result = VerifiedRef {
            archive: match () {
                () if is_archived => "archived",
                () if is_wanted && state.archive.is_some() && !found.value.index_only => "waiting",
                () => "none",
            }
            .into(),
            ..VerifiedRef::default()
        };
        let lost = match self.closure(&found, is_archived).await {
            Ok(Some(closure)) => self.check(&state, &closure, is_archived, &mut result).await,
            Ok(None) => Vec::from_iter(found.value.manifest),
            Err(status) => {
                (result.unknown, result.detail) = (1, status.message().into());
                Vec::new()
            }
        };
        let unpushed = self.job.unpushed(&key, &found).await.map_err(to_status)?;
        result.missing = (lost.len() + unpushed.len()) as u64;
        result.missing_blobs = (lost.iter().chain(&unpushed))
            .take(NAMED_BLOBS)
            .map(Digest::to_string)
            .collect();
        if let Some(&blob) = lost.first().filter(|_| is_pinned || is_archived) {
            let damage = Damage {
                revision: found.revision,
                blob,
            };
            // The result stands without a quorum too.
            let _ = report_damage(consensus, vec![(key.clone(), damage)]).await;
            if is_archived {
                result.archive = "damaged".into();
            }
        }
        result.row = Some(row(key, found));
        Ok(result)
    }

    /// None if the manifest is lost.
    async fn closure(&self, found: &Ref, is_archived: bool) -> Result<Option<Vec<Digest>>, Status> {
        let job = &self.job;
        if found.value.index_only {
            return Ok(Some(Vec::new()));
        }
        match job.retention.closure(found).await {
            Err(_) if is_archived => job.archive.closure(found).await.map_err(unreadable),
            Err(Error::NotFound(_)) => Ok(None),
            closure => closure.map(Some).map_err(to_status),
        }
    }

    /// Fills in the figures of a closure, and returns the blobs that are certainly lost.
    async fn check(
        &mut self,
        state: &ClusterState,
        closure: &[Digest],
        is_archived: bool,
        result: &mut VerifiedRef,
    ) -> Vec<Digest> {
        // The blobs that only the nodes can supply; none if that is not known.
        let mut unarchived = Some(closure.iter().copied().collect::<HashSet<_>>());
        if is_archived {
            let absent = async {
                let absent = self
                    .checker
                    .archive()
                    .await?
                    .absent(closure, self.reads)
                    .await;
                absent.map_err(unreadable)
            };
            let absent = absent.await;
            match &absent {
                Ok(absent) if absent.is_empty() => {}
                Ok(_) => result.archive = "damaged".into(),
                Err(status) => {
                    (result.archive, result.detail) =
                        ("unreachable".into(), status.message().into())
                }
            }
            unarchived = absent.ok().map(HashSet::from_iter);
        }
        let (job, reads) = (self.job, self.reads);
        let cached: Vec<_> = closure
            .iter()
            .map(|it| (*it, self.known.get(it).copied()))
            .collect();
        let look_up = move |(blob, known): (Digest, Option<Copies>)| async move {
            match known {
                Some(copies) => (blob, copies),
                None => (blob, job.copies_of(state, blob, reads).await),
            }
        };
        let at_once = if reads { READS } else { LOOKUPS };
        let mut found = stream::iter(cached).map(look_up).buffered(at_once).boxed();
        let (mut fewest, mut lost) = (None::<Copies>, Vec::new());
        while let Some((blob, copies)) = found.next().await {
            self.known.put(blob, copies);
            self.checked_blobs.fetch_add(1, Relaxed);
            (result.blobs, result.bytes) = (result.blobs + 1, result.bytes + blob.size);
            fewest = Some(fewest.map_or(copies, |fewest| fewest.fewest(copies)));
            match unarchived.as_ref().map(|blobs| blobs.contains(&blob)) {
                _ if copies.nodes > 0 => {}
                Some(false) => {}
                Some(true) if !copies.may_be_more => lost.push(blob),
                _ => result.unknown += 1,
            }
        }
        (result.copies, result.zones) = fewest.map_or((0, 0), |it| (it.nodes, it.zones));
        lost
    }
}
