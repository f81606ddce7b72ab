//! Gathers the facts that [`Push::decide`] needs to protect successful artifacts, and commits the
//! push.

use std::sync::Arc;

use bytes::Bytes;
use weir_core::{Digest, Error};
use weir_metadata::{
    ClusterState, Command, Ref, RefFlags, RefKey, Response, blocks,
    consensus::Consensus,
    push::{Decision, DropReason, Protection, Push, PushedName},
    refs::artifact_name::ArtifactName,
};

use crate::{
    build_reader::BuildReader,
    completeness::{Completeness, CompletenessChecker},
};

pub(crate) struct PushGuard {
    consensus: Arc<dyn Consensus>,
    builds: Arc<BuildReader>,
    completeness: CompletenessChecker,
}

impl PushGuard {
    pub(crate) fn new(
        consensus: Arc<dyn Consensus>,
        builds: Arc<BuildReader>,
        completeness: CompletenessChecker,
    ) -> Self {
        Self {
            consensus,
            builds,
            completeness,
        }
    }

    /// Sets the flags of the names that belong to artifacts. Returns the target's bytes if they
    /// were read and are small.
    pub(super) async fn inspect(
        &self,
        names: &mut [PushedName],
        target: Digest,
    ) -> Result<Option<Bytes>, Error> {
        let Some(artifact) = names
            .iter()
            .find(|name| ArtifactName::of(&name.key).is_some())
        else {
            return Ok(None);
        };
        // The future is boxed, so that other pushes do not pay for its size.
        let (build, message) = Box::pin(self.builds.read(artifact.key.kind, target)).await?;
        for name in names {
            name.flags |= build.flags(&name.key);
        }
        Ok(message)
    }

    /// Proposes a push. Returns its revision, or the reason why it was dropped.
    pub(super) async fn commit(&self, mut push: Push) -> Result<Result<u64, DropReason>, Error> {
        let state = self.consensus.state().borrow().clone();
        let is_contested = push.names.iter().any(|name| {
            name.flags.contains(RefFlags::FAILED) || name.protection == Some(Protection::Immutable)
        });
        if is_contested {
            Box::pin(self.examine_current_refs(&mut push)).await?;
        }
        let proposed = (is_contested || state.blocks > 0).then(|| push.clone());
        let revision = self.propose(Command::Publish(push)).await?;
        let dropped = proposed.and_then(|push| self.drop_reason(&state, &push, revision));
        Ok(dropped.map_or(Ok(revision), Err))
    }

    /// Inspects the current refs that have no flags yet, and notes in the push which of them are
    /// lost.
    async fn examine_current_refs(&self, push: &mut Push) -> Result<(), Error> {
        for name in &mut push.names {
            let held = self.consensus.applied_ref(&name.key)?;
            let Some(mut held) = held.filter(|held| held.value.digest != push.value.digest) else {
                continue;
            };
            self.add_flags(&name.key, &mut held).await?;
            if name.flags.contains(RefFlags::FAILED) && !held.is_failure() {
                let checked = self.completeness.check(&name.key, &held).await;
                name.lost =
                    matches!(checked, Ok(Completeness::Missing(_))).then_some(held.revision);
            }
        }
        Ok(())
    }

    /// Inspects a ref that has no flags yet, and sets them. A ref that cannot be read still counts
    /// as a successful build.
    async fn add_flags(&self, key: &RefKey, held: &mut Ref) -> Result<(), Error> {
        if held.needs_inspection(key)
            && let Ok((build, _)) = self.builds.read(key.kind, held.value.digest).await
        {
            held.flags |= build.flags(key);
            let refs = vec![(key.clone(), held.revision, held.flags)];
            self.propose(Command::UpgradeRefs { refs }).await?;
        }
        Ok(())
    }

    /// Returns why the state machine dropped a push, if it did. Its response does not say, so this
    /// repeats the decision. A ref that has changed again since the push is ignored.
    fn drop_reason(&self, state: &ClusterState, push: &Push, revision: u64) -> Option<DropReason> {
        push.names.iter().find_map(|name| {
            let held = self.consensus.applied_ref(&name.key).ok()?;
            let is_blocked =
                blocks::is_blocked(&*self.consensus, &name.key, push.value.digest).ok()?;
            match push.decide(state, name, held.as_ref(), is_blocked) {
                Decision::Drop(reason) if held.is_none_or(|value| value.revision < revision) => {
                    Some(reason)
                }
                _ => None,
            }
        })
    }

    /// Proposes a command, and returns its revision.
    async fn propose(&self, command: Command) -> Result<u64, Error> {
        match self.consensus.propose(command).await? {
            Response::Done { revision } => Ok(revision),
            Response::Refused { reason } => Err(Error::Invalid(reason)),
        }
    }
}
