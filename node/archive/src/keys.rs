//! Creates the key that signs backups, and decides which earlier backups stay trusted.

use anyhow::Context;
use weir_core::task::REQUESTER;
use weir_metadata::{
    Command,
    archive::{
        ArchiveStep, NO_ARCHIVE,
        signing::{Fingerprint, Signing, Trust},
    },
    history::Author,
};

use crate::{
    Archive,
    authenticity::Authenticator,
    backup_format::{Seal, generate_key},
    backups::{self, Backup},
    bucket::Bucket,
    round::propose,
};

/// Maximum number of attempts to change [`Signing`]. An attempt can conflict with the leader's
/// background tasks.
pub(super) const SIGNING_ATTEMPTS: usize = 3;

/// Which existing backups a cluster trusts even though it does not know their writer's key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Inherit {
    Nothing,
    /// The backups of the cluster from which the archive is taken over.
    LaterHistory,
    Everything,
}

impl Archive {
    /// Ensures that the owner of the archive has a signing key, and returns its fingerprint. If
    /// `is_renewed` is set, replaces an existing key.
    pub async fn establish_key(
        &self,
        bucket: &Bucket,
        inherit: Inherit,
        is_renewed: bool,
    ) -> anyhow::Result<Fingerprint> {
        let mut attempts = 1;
        loop {
            match self.try_establish_key(bucket, inherit, is_renewed).await {
                Err(_) if attempts < SIGNING_ATTEMPTS => attempts += 1,
                result => return result,
            }
        }
    }

    async fn try_establish_key(
        &self,
        bucket: &Bucket,
        inherit: Inherit,
        is_renewed: bool,
    ) -> anyhow::Result<Fingerprint> {
        let mut listed = backups::list(bucket).await?;
        self.parts.consensus.barrier().await?;
        let state = self.state();
        let agreed = state.archive.as_ref().context(NO_ARCHIVE)?;
        let last = listed.first().map_or(0, |backup| backup.id.sequence);
        let (key, fingerprint) = generate_key()?;
        let first = || Signing::without_key(Trust::only(fingerprint.clone()));
        let mut signing = agreed.signing.clone().unwrap_or_else(first);
        if signing.key.take().is_none() || is_renewed {
            let former = std::mem::replace(&mut signing.trust.signer, fingerprint);
            signing.trust.add_former(&former, last);
            signing.key = Some(key);
        }
        match inherit {
            _ if agreed.signing.is_none() => {}
            Inherit::Nothing => listed.clear(),
            Inherit::LaterHistory => listed.retain(|backup| !agreed.history.contains(backup.id)),
            Inherit::Everything => {}
        }
        trust_newest(bucket, &listed, &mut signing.trust).await?;
        let fingerprint = signing.trust.signer.clone();
        if agreed.signing.as_ref().map(|signing| &signing.trust) != Some(&signing.trust) {
            self.change_signing(signing).await?;
            tracing::info!(%fingerprint, "backups of the archive are signed");
        }
        Ok(fingerprint)
    }

    /// Proposes a change of the signing record, attributed to the operator who requested it, if
    /// any.
    pub(super) async fn change_signing(&self, signing: Signing) -> anyhow::Result<()> {
        let signing = Box::new(signing);
        let step = ArchiveStep::ChangeSigning { signing };
        let author = REQUESTER.try_with(|requester| Author {
            identity: requester.identity.clone(),
            address: requester.address.clone(),
        });
        let command = Command::ChangeArchive { step };
        let author = author.unwrap_or_default();
        propose(self, self.state().attributed(command, author, self.now())).await?;
        Ok(())
    }
}

/// Trusts the writer of the newest intact backup, and whatever that writer trusted, for the backups
/// up to that one.
async fn trust_newest(
    bucket: &Bucket,
    newest_first: &[Backup],
    trust: &mut Trust,
) -> anyhow::Result<()> {
    for backup in newest_first {
        let Ok(read) = backups::summary(bucket, &backup.name).await? else {
            continue;
        };
        let sequence = backup.id.sequence;
        let unaided = Authenticator::default();
        if unaided.check(Some(backup), &read.seal).is_err() {
            continue;
        }
        let mut unrecorded = Some(sequence);
        if let (Seal::Signed { signer, .. }, Some(vouched)) = (&read.seal, &read.head.trust) {
            trust.add_former(signer, sequence);
            trust.extend(vouched, sequence);
            unrecorded = unrecorded.min(vouched.unrecorded);
        }
        trust.unrecorded = trust.unrecorded.max(unrecorded);
        break;
    }
    Ok(())
}
