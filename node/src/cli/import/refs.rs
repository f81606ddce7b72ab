//! Import of refs: those of `weir ref export`, and those of BuildStream 1.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context;
use prost::Message;
use prost_types::Timestamp;
use tonic::{Code, Status};
use weir_cluster::Digest;
use weir_proto::{
    asset::{PushBlobRequest, PushDirectoryRequest, Qualifier, push_client::PushClient},
    buildstream::v2::{UpdateReferenceRequest, reference_storage_client::ReferenceStorageClient},
    reapi,
};

use super::{Imported, Sum, Uploader, layout::BlobFile};
use crate::{
    cli::{
        admin_client,
        backup::BackupRef,
        export,
        terminal::{ProgressLine, note},
    },
    service::reapi_digest::to_wire,
};

impl Uploader {
    /// Imports a folder of `weir ref export`.
    pub(super) async fn import_export(&self, dir: &Path) -> anyhow::Result<Imported> {
        let refs = export::read_refs(dir)?;
        let sum = self.upload_needed(dir, refs.values()).await?;
        let set = self.push_refs(dir, refs.values()).await?;
        let pinned = refs.values().filter(|found| found.pin.is_some()).count();
        Ok(Imported {
            sum,
            refs: refs.len() as u64,
            refs_set: set,
            pins_dropped: pinned,
            is_incomplete: set < refs.len() as u64,
        })
    }

    /// Uploads blobs to the instances whose refs need them, and to no other: one may be isolated.
    async fn upload_needed(
        &self,
        dir: &Path,
        refs: impl Iterator<Item = &BackupRef>,
    ) -> anyhow::Result<Sum> {
        let mut needed: BTreeMap<_, BTreeSet<Digest>> = BTreeMap::new();
        for found in refs {
            let target = export::parse(&found.blob)?;
            let place = (self.instance_of(found), target.space.function);
            let blobs = needed.entry(place).or_default();
            blobs.insert(target);
            match export::listed_blobs(dir, found) {
                Ok(listed) => blobs.extend(listed),
                Err(error) => note(&format!("the manifest of {}: {error:#}", found.uri)),
            }
        }
        let (mut sum, mut progress) = (Sum::default(), ProgressLine::default());
        for ((instance, function), blobs) in needed {
            let uploader = Self {
                connection: self.connection.clone(),
                url: self.url.clone(),
                instance,
                function: Some(function),
            };
            let files = blobs.into_iter().map(|digest| BlobFile {
                path: export::object(dir, &digest),
                digest,
                is_compressed: false,
            });
            let files = files.filter(|file| file.path.exists()).map(Ok);
            uploader.upload_all(files, &mut sum, &mut progress).await?;
        }
        progress.end();
        Ok(sum)
    }

    /// The instance that an exported ref goes to.
    fn instance_of(&self, found: &BackupRef) -> String {
        match &*self.instance {
            "" => found.instance.clone(),
            instance => instance.to_owned(),
        }
    }

    /// Pushes refs that were exported to this folder; returns the number of those that are
    /// complete.
    async fn push_refs(
        &self,
        dir: &Path,
        refs: impl Iterator<Item = &BackupRef>,
    ) -> anyhow::Result<u64> {
        let is_incomplete =
            |status: &Status| [Code::NotFound, Code::FailedPrecondition].contains(&status.code());
        let mut set = 0;
        for found in refs {
            match self.push_ref(dir, found).await? {
                Ok(()) => set += 1,
                Err(status) if is_incomplete(&status) => {
                    note(&format!("{}: {}", found.uri, status.message()));
                }
                Err(status) => return Err(admin_client::explain(status)),
            }
        }
        Ok(set)
    }

    async fn push_ref(&self, dir: &Path, found: &BackupRef) -> anyhow::Result<Result<(), Status>> {
        let digest = export::parse(&found.blob)?;
        let target = Some(to_wire(digest));
        let digest_function = digest.space.function as i32;
        let instance_name = self.instance_of(found);
        let qualifiers = found.qualifiers.iter().filter_map(|text| {
            let (name, value) = text.split_once('=')?;
            let (name, value) = (name.to_owned(), value.to_owned());
            Some(Qualifier { name, value })
        });
        let (uris, qualifiers) = (vec![found.uri.clone()], qualifiers.collect());
        let expire_at = (found.expire_at > 0).then(|| Timestamp {
            seconds: found.expire_at.try_into().unwrap_or(i64::MAX),
            nanos: 0,
        });
        let mut push = PushClient::new(self.connection.clone());
        let pushed = match &*found.kind {
            "blob" => {
                let (references_blobs, references_directories) = export::references(dir, found)?;
                let request = PushBlobRequest {
                    instance_name,
                    uris,
                    qualifiers,
                    expire_at,
                    blob_digest: target,
                    references_blobs,
                    references_directories,
                    digest_function,
                };
                push.push_blob(request).await.map(drop)
            }
            "directory" => {
                let request = PushDirectoryRequest {
                    instance_name,
                    uris,
                    qualifiers,
                    expire_at,
                    root_directory_digest: target,
                    digest_function,
                    ..PushDirectoryRequest::default()
                };
                push.push_directory(request).await.map(drop)
            }
            _ => {
                let mut client = ReferenceStorageClient::new(self.connection.clone());
                let request = UpdateReferenceRequest {
                    instance_name,
                    keys: uris,
                    digest: target,
                };
                client.update_reference(request).await.map(drop)
            }
        };
        Ok(pushed)
    }

    /// Sets refs whose trees are complete; returns their number.
    pub(super) async fn set_refs(&self, refs: &[(String, PathBuf)]) -> anyhow::Result<u64> {
        let mut client = ReferenceStorageClient::new(self.connection.clone());
        let mut set = 0;
        for (name, file) in refs {
            let digest = reapi::Digest::decode(&*fs::read(file)?);
            let digest = digest.with_context(|| format!("{} is not a ref", file.display()))?;
            let request = UpdateReferenceRequest {
                instance_name: self.instance.clone(),
                keys: vec![name.clone()],
                digest: Some(digest),
            };
            match client.update_reference(request).await {
                Ok(_) => set += 1,
                Err(status) if status.code() == Code::FailedPrecondition => {
                    note(&format!("{name}: {}", status.message()));
                }
                Err(status) => return Err(admin_client::explain(status)),
            }
        }
        Ok(set)
    }
}
