//! The refresh of a mirrored ref.

use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use weir_core::Digest;
use weir_listener::listen::caller::Caller;
use weir_metadata::{
    Command, RefKey,
    consensus::{Consensus, cluster_now},
};

use super::{Copier, RefMirror, Request, UpstreamHit, query_upstream};
use crate::{
    copy_error::CopyError,
    mirror::{
        Remote,
        refresh::{Copied, Removal},
    },
    result_finder::listed_in,
    sources::Reply,
    withdrawals::CopyDescription,
};

/// A mirrored ref as it was when its refresh became due.
struct CopiedRef {
    consensus: Arc<dyn Consensus>,
    copier: Arc<Copier>,
    remote: Remote,
    key: RefKey,
    target: Digest,
    manifest: Option<Digest>,
    revision: u64,
    is_failure: bool,
}

impl RefMirror {
    /// Compares a mirrored ref with its upstream's, if that is due. If this returns a future, the
    /// caller awaits it, and repeats its lookup if that yields `true`.
    pub(crate) fn refresh(&self, caller: &Caller, key: &RefKey) -> Option<BoxFuture<'_, bool>> {
        if !self
            .sources
            .transfers
            .settings
            .has_upstream_for(&key.instance)
        {
            return None;
        }
        let held = self.consensus.applied_ref(key).ok()??;
        let is_failure = held.is_failure();
        // Use the original writer of a failure, so that a client that pushes the copy back does not
        // prevent its refresh.
        let (writer, written_at) = if is_failure {
            held.origin()
        } else {
            (&*held.value.pushed_by, held.value.pushed_at)
        };
        let remote = Remote::of_writer(&self.sources, caller, writer)?;
        let age = cluster_now(&*self.consensus).saturating_sub(written_at);
        if !self.refresher.is_due(key, &remote, age, is_failure) || !self.may_mirror(key) {
            return None;
        }
        let copy = CopiedRef {
            consensus: Arc::clone(&self.consensus),
            copier: Arc::clone(&self.copier),
            remote,
            key: key.clone(),
            target: held.value.digest,
            manifest: held.value.manifest,
            revision: held.revision,
            is_failure,
        };
        Some(Box::pin(self.refresher.run(key.clone(), copy, age)))
    }
}

#[async_trait]
impl Copied for CopiedRef {
    type Entry = UpstreamHit;

    fn remote(&self) -> &Remote {
        &self.remote
    }

    fn subject(&self) -> String {
        self.key.uri.clone()
    }

    fn memory_bytes(&self) -> usize {
        4 * self.key.text_bytes()
    }

    fn is_failure(&self) -> bool {
        self.is_failure
    }

    async fn compare(&self) -> Result<Reply<Option<UpstreamHit>>, CopyError> {
        let request = Request {
            keys: [self.key.clone()].into(),
            space: self.target.space,
            oldest: None,
        };
        Ok(match query_upstream(self.remote.clone(), request).await? {
            Ok(found) if found.digest == self.target || found.is_blocked(&*self.consensus)? => {
                Ok(None)
            }
            reply => reply.map(Some),
        })
    }

    async fn replace(&self, found: UpstreamHit) -> Result<(), CopyError> {
        Arc::clone(&self.copier).copy(found).await
    }

    async fn describe(&self) -> Result<CopyDescription, CopyError> {
        let mut blobs = vec![self.target];
        if let Some(manifest) = self.manifest {
            let listed = listed_in(&*self.remote.transfers.store, manifest).await?;
            blobs.extend(listed.unwrap_or_default());
        }
        Ok(CopyDescription {
            of_ref: Some((self.key.clone(), self.target)),
            action: None,
            blobs: blobs.iter().map(|digest| digest.hash).collect(),
        })
    }

    async fn remove(&self, removal: Removal) -> Result<(), CopyError> {
        let consensus = &*self.consensus;
        // The command checks the revision and the pins, but not whether the ref is archived.
        consensus.barrier().await?;
        let state = consensus.state().borrow().clone();
        let held = consensus.applied_ref(&self.key)?;
        let (applies, what) = match removal {
            Removal::Withdrawn => (true, "has reverted or purged it"),
            Removal::Absent => {
                let is_spared = held.is_none_or(|value| state.is_archived(&value));
                (
                    self.remote.drops_absent(&state) && !is_spared,
                    "no longer has it",
                )
            }
        };
        if applies {
            let reason = format!("the upstream {} {what}", self.remote.upstream.name());
            let refs = vec![(self.key.clone(), self.revision)];
            let removal = Command::removal(refs, &reason, Some(cluster_now(consensus)));
            consensus.propose(removal).await?;
        }
        Ok(())
    }
}
