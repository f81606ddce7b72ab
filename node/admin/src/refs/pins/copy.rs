//! Copies the artifacts of a list of keys from upstreams, so that a mirror can pin them.
//!
//! An upstream finds an artifact only by `PROJECT/ELEMENT/KEY`, and `bst show` prints no projects.
//! But every artifact names its build dependencies, so most names follow from a few. The rest are
//! tried with their element in each project that is likely.

use std::{
    collections::{BTreeSet, HashMap},
    pin::pin,
    sync::Arc,
};

use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tonic::Status;
use weir_cache::refs::RefFinder;
use weir_core::blob::SMALL_BLOB_BYTES;
use weir_listener::listen::caller::Connection;
use weir_metadata::{
    RefKey, RefKind,
    refs::artifact_name::{ArtifactName, KEY_DIGITS, PREFIX, normal_element},
};
use weir_proto::cluster::{AddPinRequest, CopyProgress, PinOutcome};
use weir_reapi::inspect::Artifact;

use super::{Actor, CLOSURE_BATCH_SIZE, Outcomes};
use crate::{
    progress::{UpdateSender, with_progress},
    refs::{Refs, Selection},
};

/// Maximum number of known projects in which an element is tried.
const MAX_PROJECTS: usize = 16;

/// Maximum length of a name that is tried.
const MAX_NAME_BYTES: usize = 1_024;

struct Copying {
    refs: Arc<Refs>,
    finder: RefFinder,
    connection: Connection,
    selection: Arc<Selection>,
    progress: Arc<Mutex<CopyProgress>>,
    /// The entries of the key list that have no artifact in the cluster yet.
    missing: BTreeSet<String>,
    /// The elements that the key list names, by key.
    elements: HashMap<String, String>,
    projects: BTreeSet<String>,
    tried: BTreeSet<RefKey>,
}

impl Refs {
    /// Starts to copy what a request selects by key, and streams the progress. The stream is empty
    /// if no upstream applies.
    pub(super) async fn copy_missing(
        self: &Arc<Self>,
        request: AddPinRequest,
        connection: Connection,
    ) -> Result<Outcomes, Status> {
        let filter = request.filter.unwrap_or_default();
        let actor = Actor::changing(connection.clone(), filter.instance.as_deref())?;
        let state = self.cluster.consensus.state().borrow().clone();
        let instances = state.upstreams.values().filter_map(|upstream| {
            let instance = filter.instance.as_ref().unwrap_or(&upstream.instance);
            upstream.covers(instance).then(|| instance.clone())
        });
        let is_wanted = request.copy_missing && !filter.keys.is_empty();
        let Some((finder, instance)) = self
            .finder
            .clone()
            .zip(instances.min())
            .filter(|_| is_wanted)
        else {
            return Ok(stream::empty().boxed());
        };
        let progress = Arc::<Mutex<CopyProgress>>::default();
        let copying = Copying {
            refs: Arc::clone(self),
            finder,
            connection,
            progress: Arc::clone(&progress),
            missing: filter.keys.iter().cloned().collect(),
            elements: request.elements.into_iter().collect(),
            projects: BTreeSet::from([filter.project.clone()]),
            tried: BTreeSet::new(),
            selection: self.release_selection(filter, actor).await?,
        };
        Ok(with_progress(
            move || message(&progress, ""),
            |sender| copying.run(instance, sender),
        ))
    }
}

impl Copying {
    /// Copies into the instance that already has a part of the release, or else into `instance`.
    async fn run(
        mut self,
        mut instance: String,
        sender: UpdateSender<PinOutcome>,
    ) -> Result<PinOutcome, Status> {
        let mut next = BTreeSet::new();
        let mut pages = pin!(self.refs.pages(&self.selection, false));
        while let Some(page) = pages.try_next().await? {
            next.extend(page.into_iter().map(|selected| selected.key));
        }
        if let Some(first) = next.first() {
            instance.clone_from(&first.instance);
        }
        loop {
            let mut names = self.copy_all(next, &sender).await;
            next = self.untried(&instance, names);
            if next.is_empty() {
                names = self.guesses();
                next = self.untried(&instance, names);
            }
            if next.is_empty() {
                break;
            }
        }
        let warning = if self.missing.iter().all(|text| text.contains('/')) {
            ""
        } else {
            "an upstream finds an artifact only by its name: list it as PROJECT/ELEMENT/KEY, \
                 or use bst show --format '%{name} %{full-key}' with --project"
        };
        Ok(message(&self.progress, warning))
    }

    /// Copies these artifacts, and returns the names of their dependencies that are still missing.
    async fn copy_all(
        &mut self,
        keys: BTreeSet<RefKey>,
        sender: &UpdateSender<PinOutcome>,
    ) -> BTreeSet<String> {
        let refs = &self.refs;
        let finder = &self.finder;
        let connection = &self.connection;
        let copies = stream::iter(keys)
            .map(|key| async move { (copy(refs, finder, connection, &key).await, key) });
        let mut copies = copies.buffer_unordered(CLOSURE_BATCH_SIZE).boxed();
        let mut names = BTreeSet::new();
        while let Some((copied, key)) = copies.next().await {
            match (copied, ArtifactName::of(&key)) {
                (Ok(Some((is_copied, dependencies))), Some(name)) => {
                    let mut progress = self.progress.lock();
                    for entry in self.selection.filter.keys.matching(name) {
                        progress.present += u64::from(self.missing.remove(entry));
                    }
                    progress.copied += u64::from(is_copied);
                    self.projects.insert(name.project.into());
                    names.extend(
                        dependencies
                            .into_iter()
                            .filter(|dependency| self.is_missing(dependency)),
                    );
                }
                (Err(cause), Some(name)) => {
                    sender
                        .send(message(
                            &self.progress,
                            &format!("cannot copy {name}: {cause}"),
                        ))
                        .await;
                }
                _ => {}
            }
            self.tried.insert(key);
        }
        names
    }

    fn is_missing(&self, name: &str) -> bool {
        let name = ArtifactName::parse(name).filter(|artifact_name| {
            artifact_name.key.len() == KEY_DIGITS && name.len() <= MAX_NAME_BYTES
        });
        name.is_some_and(|name| {
            self.selection
                .filter
                .keys
                .matching(name)
                .iter()
                .any(|text| self.missing.contains(*text))
        })
    }

    /// Returns the possible names of the missing artifacts, as far as the key list suggests them.
    fn guesses(&self) -> BTreeSet<String> {
        let mut names = self.missing.clone();
        for (key, element) in self
            .elements
            .iter()
            .filter(|element| self.missing.contains(element.0))
        {
            // A junction is usually named after its project.
            let junction = element
                .rsplit(':')
                .nth(1)
                .and_then(|path| path.rsplit('/').next()?.strip_suffix(".bst"));
            let projects = self.projects.iter().map(String::as_str).take(MAX_PROJECTS);
            let element = normal_element(element);
            names.extend(
                projects
                    .chain(junction)
                    .map(|project| format!("{project}/{element}/{key}")),
            );
        }
        names
    }

    fn untried(&self, instance: &str, names: BTreeSet<String>) -> BTreeSet<RefKey> {
        let Selection { filter, actor, .. } = &*self.selection;
        let names = names
            .into_iter()
            .filter(|name| self.is_missing(name) && actor.sees_instance(instance));
        let keys = names.map(|name| {
            RefKey::new(
                RefKind::Blob,
                instance,
                format!("{PREFIX}{name}"),
                Vec::new(),
            )
        });
        keys.filter(|key| filter.matches_key(key) && !self.tried.contains(key))
            .collect()
    }
}

/// Returns whether an artifact had to be copied, and the names of its dependencies. Returns `None`
/// if neither the cluster nor an upstream has it.
async fn copy(
    refs: &Refs,
    finder: &RefFinder,
    connection: &Connection,
    key: &RefKey,
) -> Result<Option<(bool, Vec<String>)>, String> {
    let caller = connection
        .caller(&key.instance)
        .map_err(|error| error.to_string())?;
    let is_copied = finder.copy_if_missing(&caller, key).await?;
    let Some(found) = refs
        .cluster
        .applied(key)
        .map_err(|error| error.message().to_owned())?
    else {
        return Ok(None);
    };
    let target = found.value.digest;
    let mut names = Vec::new();
    if target.size <= SMALL_BLOB_BYTES
        && let Some(bytes) = refs.retention.read_batch(&[target]).await.remove(&target)
        && let Ok(artifact) = Artifact::decode(target, bytes)
    {
        names.extend(
            artifact
                .dependencies
                .iter()
                .map(|dependency| dependency.artifact_name()),
        );
    }
    Ok(Some((is_copied, names)))
}

fn message(progress: &Mutex<CopyProgress>, warning: &str) -> PinOutcome {
    let progress = CopyProgress {
        warning: warning.into(),
        ..*progress.lock()
    };
    PinOutcome {
        copying: Some(progress),
        ..PinOutcome::default()
    }
}
