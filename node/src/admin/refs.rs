//! Refs for operators: list, remove, pin and unpin those that fit a filter.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use futures::{Stream, StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_cluster::{
    retention::rules::Rules,
    state::{
        Command, Pin, Ref, RefKey, RefKind,
        refs::{
            artifact_name::{ArtifactName, normal_element},
            is_within,
        },
    },
    words::glob::Glob,
};
use weir_proto::cluster::{self as proto, RefFilter, RefRow, RemovedRef};

use super::{Admin, to_status};
use crate::clock::cluster_now;

/// Refs that are read at once.
pub(super) const PAGE_REFS: usize = 2_000;

/// Refs in one proposal: with the longest keys 2 MiB.
pub(super) const REFS_AT_ONCE: usize = 128;

/// Refs whose blobs are marked at once, before they are pinned.
const KEPT_AT_ONCE: usize = 8;

/// Action on the refs that fit.
#[derive(Clone, Debug)]
pub(super) enum Action {
    List,
    /// For this reason. Pinned refs stay.
    Remove {
        why: String,
    },
    /// Those that lack a blob are not pinned.
    Pin(Pin),
    Unpin,
}

/// A filter, as it was asked for. What it leaves open fits all refs.
struct Filter {
    uri: Option<Glob>,
    pushed_by: Option<Glob>,
    pushed_since: u64,
    /// This instance and those below it.
    instance: Option<String>,
    project: Option<Glob>,
    element: Option<Glob>,
    keys: HashSet<String>,
    pinned: Option<bool>,
    /// Unix second of the question: a pin that has ended by then counts as none.
    now: u64,
    judged: bool,
}

impl Filter {
    fn new(filter: RefFilter, now: u64) -> Self {
        let glob = |text: String| (!text.is_empty()).then(|| Glob::new(text));
        Self {
            uri: glob(filter.uri),
            pushed_by: glob(filter.pushed_by),
            pushed_since: filter.pushed_since,
            instance: filter.instance,
            project: glob(filter.project),
            element: glob(normal_element(&filter.element)),
            keys: filter.keys.into_iter().collect(),
            pinned: filter.pinned,
            now,
            judged: filter.judged,
        }
    }

    fn fits(&self, key: &RefKey, found: &Ref) -> bool {
        let value = &found.value;
        let pushed_by = self.pushed_by.as_ref();
        value.pushed_at >= self.pushed_since
            && pushed_by.is_none_or(|glob| glob.fits(&value.pushed_by))
            && self
                .pinned
                .is_none_or(|is| is == found.is_pinned_at(self.now))
            && self.fits_key(key)
    }

    /// `true` if what the filter says of names fits.
    fn fits_key(&self, key: &RefKey) -> bool {
        let instance = self.instance.as_deref();
        instance.is_none_or(|prefix| is_within(&key.instance, prefix))
            && self.uri.as_ref().is_none_or(|glob| glob.fits(&key.uri))
            && self.fits_artifact(ArtifactName::of(key))
    }

    fn fits_artifact(&self, name: Option<ArtifactName<'_>>) -> bool {
        let Some(ArtifactName {
            project,
            element,
            key,
        }) = name
        else {
            return self.project.is_none() && self.element.is_none() && self.keys.is_empty();
        };
        let fits = |glob: &Option<Glob>, text: &str| glob.as_ref().is_none_or(|it| it.fits(text));
        fits(&self.project, project)
            && fits(&self.element, element)
            && (self.keys.is_empty() || self.keys.contains(key))
    }
}

impl Admin {
    /// The time by which refs expire and pins end.
    pub(super) fn now(&self) -> u64 {
        cluster_now(&*self.parts.consensus)
    }

    /// The refs that fit a filter, in the order of their keys, after something was done with
    /// them. Those that are pushed again meanwhile are left alone.
    ///
    /// Nothing is done before the stream is read, nor after it is dropped.
    pub(super) async fn refs(
        self: &Arc<Self>,
        filter: RefFilter,
        action: Action,
    ) -> Result<impl Stream<Item = Result<RefRow, Status>> + use<>, Status> {
        let consensus = &self.parts.consensus;
        let opened = consensus.opened().await;
        opened.map_err(to_status)?;
        if !(filter.stale && matches!(action, Action::List)) {
            self.fresh_state().await?;
        }
        let (admin, filter) = (Arc::clone(self), Arc::new(Filter::new(filter, self.now())));
        let pages = stream::try_unfold(None, move |after: Option<RefKey>| {
            let (admin, filter, action) = (Arc::clone(&admin), Arc::clone(&filter), action.clone());
            async move {
                let page = admin
                    .parts
                    .consensus
                    .applied_refs(after.as_ref(), PAGE_REFS);
                let page = page.await.map_err(to_status)?;
                let Some((last, _)) = page.last() else {
                    if matches!(action, Action::Unpin) {
                        // Soon, and not at the next one of each day.
                        admin.propose(Command::RequestPass).await?;
                    }
                    return Ok(None);
                };
                let last = last.clone();
                let mut kept_by = match filter.judged {
                    true => admin.kept_by(&page).await?,
                    false => HashMap::new(),
                };
                let fits = page
                    .into_iter()
                    .filter(|(key, found)| filter.fits(key, found));
                let rows = admin.act(&action, fits.collect()).await?;
                let rows = rows.into_iter().map(move |(key, found, lacks)| {
                    let kept_by = kept_by.remove(&key).unwrap_or_default();
                    Ok(RefRow {
                        kept_by,
                        lacks,
                        ..row(key, found)
                    })
                });
                Ok::<_, Status>(Some((stream::iter(rows), Some(last))))
            }
        });
        Ok(pages.try_flatten())
    }

    /// The refs that were removed, as far as this node remembers, and are not there again. Only
    /// what the filter says of names counts.
    pub(super) async fn removed_refs(&self, filter: RefFilter) -> Result<Vec<RemovedRef>, Status> {
        let filter = Filter::new(filter, self.now());
        self.removed_where(move |key| filter.fits_key(key)).await
    }

    /// The same for any condition.
    pub(super) async fn removed_where(
        &self,
        fits: impl Fn(&RefKey) -> bool + Send + 'static,
    ) -> Result<Vec<RemovedRef>, Status> {
        let log = self.parts.removal_log.clone();
        let reading = move || log.find(fits);
        let read = tokio::task::spawn_blocking(reading).await;
        let read = read.map_err(|error| Status::internal(error.to_string()))?;
        let read = read.map_err(|error| Status::internal(error.to_string()))?;
        let mut removed = Vec::new();
        for one in read {
            let there = self.parts.consensus.applied_ref(&one.key);
            let there = there.map_err(to_status)?;
            if there.is_none() {
                removed.push(RemovedRef {
                    instance: one.key.instance,
                    uri: one.key.uri,
                    at: one.at,
                    why: one.why,
                });
            }
        }
        Ok(removed)
    }

    /// Does something with refs; returns each with a blob that it lacks, if that was looked for.
    pub(super) async fn act(
        &self,
        action: &Action,
        refs: Vec<(RefKey, Ref)>,
    ) -> Result<Vec<(RefKey, Ref, String)>, Status> {
        let state = self.parts.consensus.state().borrow().clone();
        let mut rows: Vec<_> = match action {
            Action::Pin(_) => self.keep(refs).await?,
            _ => {
                let rows = refs.into_iter();
                rows.map(|(key, found)| (key, found, String::new()))
                    .collect()
            }
        };
        if matches!(action, Action::Remove { .. }) {
            // A pin that has ended protects nothing, and a pin in the answer says that a ref stays.
            let now = self.now();
            for (_, found, _) in &mut rows {
                if !found.is_pinned_at(now) {
                    found.pin = None;
                }
            }
        }
        let is_meant = |found: &Ref, lacks: &str| match action {
            Action::List => false,
            Action::Remove { .. } => found.pin.is_none(),
            Action::Pin(_) => lacks.is_empty(),
            Action::Unpin => found.pin.is_some(),
        };
        let meant = rows
            .iter()
            .filter(|(_, found, lacks)| is_meant(found, lacks));
        let meant: Vec<_> = meant
            .map(|(key, found, _)| (key.clone(), found.revision))
            .collect();
        for refs in meant.chunks(REFS_AT_ONCE) {
            let refs = refs.to_vec();
            self.propose(match action {
                Action::List => break,
                Action::Remove { why } => state.removal(refs, why, Some(self.now())),
                Action::Pin(pin) => Command::PinRefs {
                    refs,
                    pin: Some(pin.clone()),
                },
                Action::Unpin => Command::PinRefs { refs, pin: None },
            })
            .await?;
        }
        if let Action::Pin(pin) = action {
            for (key, found, _) in rows.iter_mut().filter(|(_, _, lacks)| lacks.is_empty()) {
                let now = self.parts.consensus.applied_ref(key).map_err(to_status)?;
                if now.is_none_or(|now| now.revision != found.revision) {
                    return Err(Status::aborted(format!(
                        "{} was removed or pushed again before it was pinned; try again",
                        key.uri
                    )));
                }
                found.pin = Some(pin.clone());
            }
            let now = self.parts.consensus.state().borrow().retention.next_pass();
            if now != state.retention.next_pass() {
                // A retention pass has ended meanwhile, and the next one may come to them late.
                let refs = rows
                    .iter()
                    .map(|(key, found, _)| (key.clone(), found.clone()));
                self.keep(refs.collect()).await?;
            }
        }
        Ok(rows)
    }

    /// Has all nodes keep what refs need; returns each with a blob that it lacks, if any.
    async fn keep(&self, refs: Vec<(RefKey, Ref)>) -> Result<Vec<(RefKey, Ref, String)>, Status> {
        let keeper = &self.parts.keeper;
        let pass = self.parts.consensus.state().borrow().retention.next_pass();
        stream::iter(refs)
            .map(async |(key, found)| {
                let lacks = keeper.keep(&found, pass).await;
                let lacks = lacks.map_err(to_status)?;
                let lacks = lacks.map_or_else(String::new, |blob| blob.to_string());
                Ok((key, found, lacks))
            })
            .buffered(KEPT_AT_ONCE)
            .try_collect()
            .await
    }

    /// The names of the rules that keep each ref of a page.
    pub(super) async fn kept_by(
        &self,
        page: &[(RefKey, Ref)],
    ) -> Result<HashMap<RefKey, Vec<String>>, Status> {
        let consensus = &*self.parts.consensus;
        let text = consensus.state().borrow().retention.rules.text.clone();
        let rules = Rules::parse(&text);
        let rules = rules.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let rules = Arc::new(rules);
        let judged = self.parts.keeper.judge(consensus, &rules, page, self.now());
        let judged = judged.await.map_err(to_status)?;
        let names = judged.into_iter().map(|kept| {
            let names = kept.by.iter().map(|index| rules.name(index).to_owned());
            names.collect()
        });
        let keys = page.iter().map(|(key, _)| key.clone());
        Ok(keys.zip(names).collect())
    }
}

pub(crate) fn row(key: RefKey, found: Ref) -> RefRow {
    let without = found.without.names();
    let Ref {
        value,
        pin,
        revision,
        ..
    } = found;
    let kind = match key.kind {
        RefKind::Blob => "blob",
        RefKind::Directory => "directory",
        RefKind::BuildStream1 => "buildstream1",
    };
    let qualifiers = key.qualifiers.into_iter();
    RefRow {
        revision,
        kind: kind.into(),
        instance: key.instance,
        uri: key.uri,
        qualifiers: qualifiers
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        digest: value.digest.to_string(),
        blob: value.digest.key(),
        manifest: value.manifest.map_or_else(String::new, |blob| blob.key()),
        index_only: value.index_only,
        expire_at: value.expire_at.unwrap_or_default(),
        pushed_at: value.pushed_at,
        pushed_by: value.pushed_by,
        pin: pin.map(|pin| proto::Pin {
            until: pin.until.unwrap_or_default(),
            note: pin.note,
        }),
        without: without.collect(),
        kept_by: Vec::new(),
        lacks: String::new(),
    }
}
