//! Sets imported refs, if clients can pull them.
//!
//! A successful push proves little. It needs only the target, since clients name directories that
//! they never upload, and it is acknowledged even if the cluster drops it. So the blobs are looked
//! up before the push, and the ref after it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail};
use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Code, Status};
use weir_core::{Digest, clock::unix_now, task::spawn_blocking};
use weir_metadata::refs::RefKind;
use weir_proto::{
    asset::{FetchBlobRequest, PushBlobRequest, PushDirectoryRequest, push_client::PushClient},
    buildstream::v2::{
        GetReferenceRequest, UpdateReferenceRequest,
        reference_storage_client::ReferenceStorageClient,
    },
    reapi,
};
use weir_reapi::{client::Transport, digest::to_wire};

use super::{
    layout::BlobFile,
    records::FoundRef,
    totals::{BlobTotals, FailedRef, Imported},
    upload::Uploader,
};
use crate::cli::shared::{blob_directory::Closure, errors::explain_status, terminal::ProgressLine};

/// Maximum number of refs that are imported concurrently.
const MAX_CONCURRENT_REFS: usize = 8;

const DROPPED: &str = "the cluster has not kept the push: it is full, a blob is purged, the value \
                       is blocked, or an access rule skips pushes";

/// The result of importing one ref.
enum Outcome {
    Set { is_partial: bool },
    Expired,
    Failed(anyhow::Error),
}

impl Uploader {
    /// Uploads the blobs of the refs, each only to the instances whose refs need it, because an
    /// instance may be isolated.
    pub(super) async fn upload_closures(
        &self,
        refs: &[FoundRef],
        sum: &mut BlobTotals,
    ) -> anyhow::Result<()> {
        let mut places: BTreeMap<_, (&FoundRef, BTreeSet<Digest>)> = BTreeMap::new();
        for found in refs {
            // An error recurs when the ref is set, and is reported then.
            let closure = found.objects.closure(&found.saved).unwrap_or_default();
            let client = self.for_ref(found).client;
            let place = places.entry((client.instance, client.function));
            let (_, blobs) = place.or_insert_with(|| (found, BTreeSet::new()));
            blobs.extend(closure.optional);
            blobs.extend(needed_by_clients(found, closure.needed));
        }
        let all = places.values().flat_map(|(_, blobs)| blobs);
        let total_bytes = all.fold(0, |sum, blob| blob.size.saturating_add(sum));
        let mut progress = ProgressLine::default();
        let mut show = |sum: &BlobTotals| progress.show_part(&sum.text(), sum.bytes, total_bytes);
        for (first, blobs) in places.into_values() {
            let files = blobs.into_iter().map(|digest| BlobFile {
                path: first.objects.path(&digest),
                digest,
                is_compressed: false,
            });
            let files = files.filter(|file| file.path.exists()).map(Ok);
            let uploader = self.for_ref(first);
            uploader.upload_all(files, sum, &mut show).await?;
        }
        progress.clear();
        Ok(())
    }

    pub(super) async fn set_refs(
        &self,
        refs: Vec<FoundRef>,
        imported: &mut Imported,
    ) -> anyhow::Result<()> {
        let count = refs.len() as u64;
        let mut outcomes = stream::iter(refs)
            .map(async |found| {
                let uploader = self.for_ref(&found);
                let outcome = uploader.set_ref(&found).await?;
                anyhow::Ok((uploader.client.instance, found.saved.uri, outcome))
            })
            .buffered(MAX_CONCURRENT_REFS);
        let mut progress = ProgressLine::default();
        while let Some((instance, uri, outcome)) = outcomes.try_next().await? {
            match outcome {
                Outcome::Set { is_partial } => {
                    imported.refs_set += 1;
                    imported.partial_refs += u64::from(is_partial);
                    let text = format!("{} of {count} refs are set", imported.refs_set);
                    progress.show_part(&text, imported.refs_set, count);
                }
                Outcome::Expired => imported.expired_refs += 1,
                Outcome::Failed(reason) => {
                    let failed = FailedRef::report(&instance, &uri, &reason);
                    imported.failed_refs.push(failed);
                }
            }
        }
        progress.clear();
        Ok(())
    }

    /// Returns an uploader for the instance and the digest function of a ref.
    fn for_ref(&self, found: &FoundRef) -> Self {
        let mut uploader = self.clone();
        if let Some(instance) = &found.exported_from {
            uploader.client.function = Some(found.saved.target.space.function);
            if uploader.client.instance.is_empty() {
                uploader.client.instance.clone_from(instance);
            }
        }
        uploader
    }

    /// Sets one ref. Returns an error only for failures that would affect other refs too.
    async fn set_ref(&self, found: &FoundRef) -> anyhow::Result<Outcome> {
        let end = found.expire_at.map(|time| time.seconds.unsigned_abs());
        if end.is_some_and(|end| end <= unix_now()) {
            return Ok(Outcome::Expired);
        }
        let objects = found.objects.clone();
        let saved = found.saved.clone();
        let mut closure = match spawn_blocking(move || objects.closure(&saved)).await? {
            Ok(closure) => closure,
            Err(error) => return Ok(Outcome::Failed(error)),
        };
        let needed = needed_by_clients(found, std::mem::take(&mut closure.needed));
        let missing = self.find_missing(&needed).await?;
        if let Some(blob) = closure.unreadable.or(missing.iter().min().copied()) {
            let more = match missing.iter().filter(|digest| **digest != blob).count() {
                0 => String::new(),
                count => format!(", and so are {count} more"),
            };
            let path = found.objects.path(&blob);
            return Ok(Outcome::Failed(anyhow!(
                "its blob {blob} ({}) is missing or damaged{more}",
                path.display()
            )));
        }
        let is_partial = !self.find_missing(&closure.optional).await?.is_empty();
        let fetched = match self.push(found, &closure).await {
            Ok(()) => self.fetch(found).await,
            Err(status) => Err(status),
        };
        let reason = match fetched {
            Ok(Some(digest)) if digest == to_wire(found.saved.target) => {
                return Ok(Outcome::Set { is_partial });
            }
            Ok(Some(_)) => anyhow!(
                "the cluster keeps other content for it, which may be pinned or immutable; or \
                 this is a failed build, or a blocked value"
            ),
            Ok(None) => anyhow!(DROPPED),
            Err(status) => match status.code() {
                Code::NotFound | Code::FailedPrecondition | Code::InvalidArgument => status.into(),
                Code::PermissionDenied => {
                    let reason = explain_status(&status);
                    bail!("{reason}\nTo import no refs, add --blobs-only");
                }
                _ => return Err(status.into()),
            },
        };
        Ok(Outcome::Failed(reason))
    }

    async fn push(&self, found: &FoundRef, closure: &Closure) -> Result<(), Status> {
        self.client
            .call(|transport| self.push_once(transport, found, closure))
            .await
    }

    async fn push_once(
        &self,
        transport: Transport,
        found: &FoundRef,
        closure: &Closure,
    ) -> Result<(), Status> {
        let wires = |digests: &[Digest]| digests.iter().copied().map(to_wire).collect();
        let instance_name = self.client.instance.clone();
        let uris = vec![found.saved.uri.clone()];
        let qualifiers = found.qualifiers.clone();
        let expire_at = found.expire_at;
        let target = Some(to_wire(found.saved.target));
        let digest_function = self.client.digest_function();
        let mut client = PushClient::new(transport.clone());
        match found.saved.kind {
            RefKind::Blob => {
                let request = PushBlobRequest {
                    instance_name,
                    uris,
                    qualifiers,
                    expire_at,
                    blob_digest: target,
                    references_blobs: wires(&closure.blobs),
                    references_directories: wires(&closure.directories),
                    digest_function,
                };
                client.push_blob(request).await.map(drop)
            }
            RefKind::Directory => {
                let request = PushDirectoryRequest {
                    instance_name,
                    uris,
                    qualifiers,
                    expire_at,
                    root_directory_digest: target,
                    references_blobs: wires(&closure.blobs),
                    references_directories: Vec::new(),
                    digest_function,
                };
                client.push_directory(request).await.map(drop)
            }
            RefKind::BuildStream1 => {
                let mut client = ReferenceStorageClient::new(transport);
                let request = UpdateReferenceRequest {
                    instance_name,
                    keys: uris,
                    digest: target,
                };
                client.update_reference(request).await.map(drop)
            }
        }
    }

    /// Returns the target that clients get for a ref, or `None` for a miss.
    async fn fetch(&self, found: &FoundRef) -> Result<Option<reapi::Digest>, Status> {
        let uri = &found.saved.uri;
        let fetched = match found.saved.kind {
            RefKind::BuildStream1 => {
                let response = self.client.call(|transport| async move {
                    let instance_name = self.client.instance.clone();
                    let key = uri.clone();
                    ReferenceStorageClient::new(transport)
                        .get_reference(GetReferenceRequest { instance_name, key })
                        .await
                });
                response.await.map(|response| response.into_inner().digest)
            }
            kind => {
                let request = FetchBlobRequest {
                    uris: vec![uri.clone()],
                    qualifiers: found.qualifiers.clone(),
                    ..FetchBlobRequest::default()
                };
                let fetched = self
                    .client
                    .fetch(&request, kind == RefKind::Directory)
                    .await;
                fetched.map(|fetched| fetched.digest)
            }
        };
        match fetched {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            fetched => fetched,
        }
    }
}

/// Removes the manifest from the needed blobs, because each cluster creates its own.
fn needed_by_clients(found: &FoundRef, mut needed: Vec<Digest>) -> Vec<Digest> {
    needed.retain(|blob| Some(*blob) != found.saved.manifest);
    needed
}
