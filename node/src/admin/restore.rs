//! Restores refs from a backup.

use futures::{Stream, StreamExt, TryStreamExt};
use tonic::Status;
use weir_cluster::{
    Digest,
    state::{Command, Pin, Ref, RefKey, RefKind, RefValue, refs::manifest::ArtifactParts},
};
use weir_proto::cluster::{RefRow, RestoreRefsResponse};

use super::{Admin, to_status};

/// Proposals that wait for Raft at once. They share its syncs.
const PROPOSALS: usize = 256;

impl Admin {
    /// Sets refs, except for those that there are: they are newer than any backup.
    pub(super) async fn restore_refs(
        &self,
        rows: impl Stream<Item = Result<RefRow, Status>>,
    ) -> Result<RestoreRefsResponse, Status> {
        let opened = self.parts.consensus.opened().await;
        opened.map_err(to_status)?;
        self.fresh_state().await?;
        let begin = (RestoreRefsResponse::default(), false);
        let (sum, has_pins) = rows
            .map(async |row| {
                let row = row?;
                let has_pin = row.pin.is_some();
                Ok::<_, Status>((self.restore_ref(row).await?, has_pin))
            })
            .buffer_unordered(PROPOSALS)
            .try_fold(
                begin,
                async |(mut sum, has_pins), (is_restored, has_pin)| {
                    match is_restored {
                        true => sum.restored += 1,
                        false => sum.kept += 1,
                    }
                    Ok((sum, has_pins || has_pin))
                },
            )
            .await?;
        if has_pins {
            // Their blobs are not kept until a pass has marked them.
            self.propose(Command::RequestPass).await?;
        }
        Ok(sum)
    }

    /// `false` if there is such a ref.
    async fn restore_ref(&self, row: RefRow) -> Result<bool, Status> {
        let (pin, without) = (row.pin.clone(), row.without.clone());
        let (key, value) = read(row).map_err(Status::invalid_argument)?;
        let is_new = self.applied(&key)?.is_none();
        if is_new {
            let (keys, value) = (vec![key.clone()], value.clone());
            self.propose(Command::SetRefs { keys, value }).await?;
        }
        // Also one that was there: an earlier restore may have been cut off at this point.
        let is_unfinished = |set: &Ref| set.value == value && set.pin.is_none();
        let Some(set) = self.applied(&key)?.filter(is_unfinished) else {
            return Ok(is_new);
        };
        let refs = vec![(key, set.revision)];
        if !without.is_empty() {
            let parts = without.iter();
            let parts = parts.filter_map(|name| ArtifactParts::of_name(name));
            let parts = parts.collect();
            let refs = refs.clone();
            self.propose(Command::TrimRefs {
                refs,
                parts,
                unless_pinned_at: None,
            })
            .await?;
        }
        if let Some(pin) = pin {
            let pin = Some(Pin {
                until: (pin.until > 0).then_some(pin.until),
                note: pin.note,
            });
            self.propose(Command::PinRefs { refs, pin }).await?;
        }
        Ok(is_new)
    }

    fn applied(&self, key: &RefKey) -> Result<Option<Ref>, Status> {
        let found = self.parts.consensus.applied_ref(key);
        found.map_err(to_status)
    }
}

/// The ref of a row; an error says what is wrong with it.
fn read(row: RefRow) -> Result<(RefKey, RefValue), String> {
    let kind = match &*row.kind {
        "blob" => RefKind::Blob,
        "directory" => RefKind::Directory,
        "buildstream1" => RefKind::BuildStream1,
        other => return Err(format!("refs of kind {other:?} are not known here")),
    };
    let qualifiers = row.qualifiers.iter().map(|text| {
        let (name, value) = text.split_once('=').ok_or("a qualifier has no value")?;
        Ok((name.to_owned(), value.to_owned()))
    });
    let qualifiers: Result<_, String> = qualifiers.collect();
    let manifest = (!row.manifest.is_empty()).then(|| digest(&row.manifest));
    let value = RefValue {
        digest: digest(&row.blob)?,
        manifest: manifest.transpose()?,
        index_only: row.index_only,
        expire_at: Some(row.expire_at).filter(|at| *at > 0),
        pushed_at: row.pushed_at,
        pushed_by: row.pushed_by,
    };
    Ok((RefKey::new(kind, row.instance, row.uri, qualifiers?), value))
}

pub(super) fn digest(key: &str) -> Result<Digest, String> {
    let digest = Digest::parse_key(key).map_err(|error| error.to_string())?;
    digest.ok_or_else(|| format!("{key:?} names no blob"))
}
