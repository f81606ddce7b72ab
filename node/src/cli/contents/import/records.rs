//! Reads the refs of other caches from their files; [`layout`](super::layout) lists the formats.

use std::{fs::File, io::Read, path::Path};

use anyhow::{Context, bail, ensure};
use prost::Message;
use prost_types::{Any, Timestamp};
use weir_archive::backup_format::BackupRef;
use weir_core::{Digest, blob::SMALL_BLOB_BYTES};
use weir_metadata::refs::{RefKind, artifact_name};
use weir_proto::{
    asset::{FetchBlobResponse, FetchDirectoryResponse, Qualifier},
    buildstream::v2::Artifact,
    reapi,
};
use weir_reapi::{
    artifact::{SOURCE_PREFIX, Source},
    digest,
};

use super::layout::{BlobFile, RefFile, RefFormat};
use crate::cli::shared::blob_directory::{BlobDirectory, SavedRef};

/// A ref to import.
pub(super) struct FoundRef {
    pub(super) saved: SavedRef,
    pub(super) objects: BlobDirectory,
    /// The ref's instance, if it comes from an export. Only an export records the instance and the
    /// digest function of its refs.
    pub(super) exported_from: Option<String>,
    pub(super) qualifiers: Vec<Qualifier>,
    pub(super) expire_at: Option<Timestamp>,
}

/// The content of a ref's file.
pub(super) enum Record {
    /// A ref, and its target blob if the target is the ref's own file.
    Ref(Box<FoundRef>, Option<BlobFile>),
    /// An artifact that contains a developer's local changes. BuildStream would not push it either.
    FromWorkspace,
}

/// The fields of an Artifact message that say whether it was built from a workspace.
#[derive(Message)]
struct Provenance {
    #[prost(bool, tag = "7")]
    was_workspaced: bool,
    #[prost(message, repeated, tag = "9")]
    build_deps: Vec<Dependency>,
}

#[derive(Message)]
struct Dependency {
    #[prost(bool, tag = "4")]
    was_workspaced: bool,
}

impl FoundRef {
    pub(super) fn exported(dir: &Path, listed: BackupRef) -> anyhow::Result<Self> {
        let qualifiers = listed.qualifiers.iter().filter_map(|text| {
            let (name, value) = text.split_once('=')?;
            let name = name.to_owned();
            let value = value.to_owned();
            Some(Qualifier { name, value })
        });
        Ok(Self {
            saved: SavedRef::exported(&listed)?,
            objects: BlobDirectory::of_cache(dir),
            qualifiers: qualifiers.collect(),
            // A pin overrides the expiry. The pin is not imported, so the expiry of a pinned ref is
            // dropped.
            expire_at: (listed.expire_at > 0 && listed.pin.is_none()).then(|| Timestamp {
                seconds: listed.expire_at.try_into().unwrap_or(i64::MAX),
                nanos: 0,
            }),
            exported_from: Some(listed.instance),
        })
    }
}

impl RefFile {
    pub(super) fn read(&self) -> anyhow::Result<Record> {
        let mut bytes = Vec::new();
        let mut file = File::open(&self.path)?.take(SMALL_BLOB_BYTES + 1);
        ensure!(
            file.read_to_end(&mut bytes)? as u64 <= SMALL_BLOB_BYTES,
            "it is not a ref: it has more than {SMALL_BLOB_BYTES} bytes"
        );
        self.decode(&bytes).context("it is not a ref")
    }

    fn decode(&self, bytes: &[u8]) -> anyhow::Result<Record> {
        let name = &self.name;
        let found = match self.format {
            RefFormat::BuildStream1 => {
                let target = Some(reapi::Digest::decode(bytes)?);
                self.found(RefKind::BuildStream1, name.clone(), target)?
            }
            RefFormat::Asset => self.asset(&Any::decode(bytes)?)?,
            RefFormat::Source => {
                let uri = format!("{SOURCE_PREFIX}{name}");
                self.found(RefKind::Directory, uri, Source::decode(bytes)?.files)?
            }
            RefFormat::ElementSources => {
                let files = Source::decode(bytes)?.files;
                digest::required(files.as_ref(), "files")?;
                return self.self_targeted(format!("{SOURCE_PREFIX}{name}"), bytes);
            }
            RefFormat::Artifact => {
                let metadata = Artifact::decode(bytes)
                    .ok()
                    .and_then(|artifact| artifact.low_diversity_meta);
                metadata.context("expected an artifact of BuildStream 2")?;
                let built = Provenance::decode(bytes)?;
                if built.was_workspaced
                    || built
                        .build_deps
                        .iter()
                        .any(|dependency| dependency.was_workspaced)
                {
                    return Ok(Record::FromWorkspace);
                }
                return self.self_targeted(format!("{}{name}", artifact_name::PREFIX), bytes);
            }
        };
        Ok(Record::Ref(Box::new(found), None))
    }

    /// Decodes a ref of buildbox-casd, which stores the response to a fetch, without the references
    /// of the push.
    fn asset(&self, record: &Any) -> anyhow::Result<FoundRef> {
        let (found, qualifiers, expire_at) = match record.type_url.rsplit('.').next() {
            Some("FetchBlobResponse") => {
                let it = FetchBlobResponse::decode(&*record.value)?;
                let found = self.found(RefKind::Blob, it.uri, it.blob_digest)?;
                (found, it.qualifiers, it.expires_at)
            }
            Some("FetchDirectoryResponse") => {
                let it = FetchDirectoryResponse::decode(&*record.value)?;
                let found = self.found(RefKind::Directory, it.uri, it.root_directory_digest)?;
                (found, it.qualifiers, it.expires_at)
            }
            _ => bail!("its type {:?} is unknown", record.type_url),
        };
        Ok(FoundRef {
            qualifiers,
            expire_at: expire_at.filter(|time| time.seconds > 0),
            ..found
        })
    }

    /// Returns a ref whose target is this file. BuildStream stores the file as a blob only when it
    /// pushes.
    fn self_targeted(&self, uri: String, bytes: &[u8]) -> anyhow::Result<Record> {
        let target = BlobFile {
            path: self.path.clone(),
            digest: Digest::of(bytes),
            is_compressed: false,
        };
        let wire = digest::to_wire(target.digest);
        let mut found = self.found(RefKind::Blob, uri, Some(wire))?;
        found.saved.target_file = Some(self.path.clone());
        Ok(Record::Ref(Box::new(found), Some(target)))
    }

    fn found(
        &self,
        kind: RefKind,
        uri: String,
        target: Option<reapi::Digest>,
    ) -> anyhow::Result<FoundRef> {
        let target = digest::required(target.as_ref(), "its digest")?;
        Ok(FoundRef {
            saved: SavedRef::new(kind, uri, target),
            objects: self.objects.clone(),
            exported_from: None,
            qualifiers: Vec::new(),
            expire_at: None,
        })
    }
}
