//! Downloads the backups that an increment builds on, and reports those that are lost.

use anyhow::{Context, bail};
use serde::Serialize;
use weir_archive::{
    authenticity::Authenticator,
    backup_format::{Seal, Verified},
    backups::{self, Backup},
    bucket::Bucket,
};
use weir_core::types::printable::printable;

use super::source::download;
use crate::cli::shared::{runner::Exit, terminal::note};

/// The names of the backups that a restore needed, and that are missing or damaged, newest first.
#[derive(Clone, Default, Serialize)]
pub(crate) struct MissingBackups(Vec<String>);

impl MissingBackups {
    /// Returns the last sequence number before the oldest missing backup.
    pub(crate) fn complete_up_to(&self) -> Option<u64> {
        Some(Backup::parse(self.0.last()?)?.id.sequence.saturating_sub(1))
    }

    /// Names the missing backups, and fails if there are any.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        for name in &self.0 {
            note(&format!(
                "error: {} is missing, damaged or not authentic",
                printable(name)
            ));
        }
        note(
            "The changes to refs and pins that it recorded were not restored. Rules, tokens and \
             purges are not affected. A cluster that lacks those changes writes and deletes nothing \
             in the bucket until you put the object back and run `weir restore`, or accept the loss \
             with `weir archive set URL --discard-later-history`.",
        );
        bail!(Exit::FAILURE)
    }
}

/// Completes `backup` with its bases. A base that is lost is replaced by the next older backup.
pub(crate) async fn add_bases(
    bucket: &Bucket,
    authenticator: &Authenticator,
    object: &Backup,
    backup: Verified,
) -> anyhow::Result<(Verified, MissingBackups)> {
    let mut bases = Vec::new();
    let mut missing = Vec::new();
    let mut next = base_of(object, &backup)?.map(|base| (base, signer_of(&backup)));
    while let Some((object, signer)) = next {
        let read = download(bucket, &object.name)
            .await?
            .and_then(|file| Verified::read(file).ok());
        let read = read.filter(|base| {
            authenticator
                .check(Some(&object), &base.summary.seal)
                .is_ok()
                && (signer.is_none() || signer == signer_of(base))
        });
        next = match &read {
            Some(base) => base_of(&object, base)?.map(|backup| (backup, signer_of(base))),
            None => {
                let older = backups::list(bucket)
                    .await?
                    .into_iter()
                    .find(|backup| *backup < object);
                missing.push(object.name);
                older.map(|backup| (backup, None))
            }
        };
        bases.extend(read);
    }
    Ok((backup.with_bases(bases)?, MissingBackups(missing)))
}

fn base_of(object: &Backup, backup: &Verified) -> anyhow::Result<Option<Backup>> {
    let parse = |name: &str| {
        let base = Backup::parse(name).filter(|base| base < object);
        base.with_context(|| format!("the base of {} is not an earlier backup", object.name))
    };
    backup.summary.head.base.as_deref().map(parse).transpose()
}

/// Returns the key that has signed a backup. An increment always has the key of its base.
fn signer_of(backup: &Verified) -> Option<String> {
    match &backup.summary.seal {
        Seal::Signed { signer, .. } => Some(signer.to_string()),
        _ => None,
    }
}
