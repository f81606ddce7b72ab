//! The Backups service: writes backups, and restores the parts of one that are not refs.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Request, Response, Status};
use weir_archive::backups::Composer;
use weir_auth::access::Permission;
use weir_metadata::{
    Command, Pin, PinId, Ref, RefKey, blocks,
    push::Block,
    refs::{RefCounts, rows::ref_of_row},
    releases::{MAX_BATCH_REFS, PinBatch},
};
use weir_proto::cluster::{
    BackupPart, InspectValuesRequest, InspectValuesResponse, PrepareRestoreRequest,
    PrepareRestoreResponse, RefRow, RestoreBlocksRequest, RestorePinsRequest,
    RestoreRecordsResponse, SavedValue, WriteBackupRequest, backups_server::Backups,
    inspect_values_response,
};
use weir_protocols::grpc::arguments::connection;

use super::failure;
use crate::{progress::Updates, refs::Refs, to_status};

/// The maximum size of the part of a backup that one message carries.
const PART_BYTES: usize = 256 << 10;

/// Maximum number of ref targets that are read concurrently to find out whether they are failed
/// builds.
const MAX_CONCURRENT_INSPECTIONS: usize = 8;

/// The maximum length of the identity in a block.
const MAX_WRITER_BYTES: usize = weir_metadata::identity::MAX_STORED_BYTES;

pub(crate) struct BackupsService(pub(crate) Arc<Refs>);

impl BackupsService {
    fn has_block(&self, key: &RefKey, saved: &Ref) -> Result<bool, Status> {
        let consensus = &*self.0.cluster.consensus;
        blocks::is_blocked_exactly(consensus, key, saved.value.digest).map_err(crate::to_status)
    }

    /// Checks that the caller is an administrator, waits until this node's refs can be read, and
    /// returns the request's message.
    async fn admit<T>(&self, request: Request<T>) -> Result<T, Status> {
        connection(request.extensions())?.check_operator(Permission::Admin)?;
        self.0.cluster.consensus.opened().await.map_err(to_status)?;
        Ok(request.into_inner())
    }
}

#[tonic::async_trait]
impl Backups for BackupsService {
    type WriteBackupStream = Updates<BackupPart>;

    async fn write_backup(
        &self,
        request: Request<WriteBackupRequest>,
    ) -> Result<Response<Self::WriteBackupStream>, Status> {
        let stale = self.admit(request).await?.stale;
        let cluster = &self.0.cluster;
        if !stale {
            cluster.fresh_state().await?;
        }
        let composer = Composer::begin(Arc::clone(&cluster.consensus), cluster.now(), stale);
        let parts = stream::try_unfold(Some(composer.map_err(failure)?), |composer| async {
            let Some(mut composer) = composer else {
                return anyhow::Ok(None);
            };
            Ok(Some(match composer.next_part().await? {
                Some(part) => (part, Some(composer)),
                None => (composer.end("")?, None),
            }))
        });
        let parts =
            parts.map_ok(|(text, counts)| stream::iter(messages(text.into(), counts)).map(Ok));
        Ok(Response::new(parts.map_err(failure).try_flatten().boxed()))
    }

    async fn prepare_restore(
        &self,
        request: Request<PrepareRestoreRequest>,
    ) -> Result<Response<PrepareRestoreResponse>, Status> {
        let request = self.admit(request).await?;
        self.0.cluster.fresh_state().await?;
        let mut response = PrepareRestoreResponse {
            has_releases: true,
            authenticator: String::new(),
        };
        if request.from_archive {
            let authenticator = self.0.archive.authenticator().await.map_err(failure)?;
            response.authenticator = serde_json::to_string(&authenticator).map_err(failure)?;
        }
        Ok(Response::new(response))
    }

    async fn inspect_values(
        &self,
        request: Request<InspectValuesRequest>,
    ) -> Result<Response<InspectValuesResponse>, Status> {
        let values = parse_values(self.admit(request).await?.values)?;
        self.0.cluster.fresh_state().await?;
        let values = stream::iter(values).map(|(key, saved)| async move {
            let flags = self.0.archive.flags_of(&key, &saved).await;
            Ok::<_, Status>(inspect_values_response::Value {
                flags: flags.map_err(failure)?.bits(),
                blocked: self.has_block(&key, &saved)?,
            })
        });
        let values = values
            .buffered(MAX_CONCURRENT_INSPECTIONS)
            .try_collect()
            .await?;
        Ok(Response::new(InspectValuesResponse { values }))
    }

    async fn restore_pins(
        &self,
        request: Request<RestorePinsRequest>,
    ) -> Result<Response<RestoreRecordsResponse>, Status> {
        let request = self.admit(request).await?;
        let cluster = &self.0.cluster;
        let members = request.refs.into_iter();
        let (values, indexes): (_, Vec<_>) = members
            .map(|member| (member.value.unwrap_or_default(), member.releases))
            .unzip();
        let mut batch = PinBatch::default();
        for release in request.releases {
            let name = release.name;
            let owner = release.owner;
            let until = release.until;
            let note = release.note;
            batch
                .pins
                .push((PinId { name, owner }, Pin { until, note }));
        }
        cluster.fresh_state().await?;
        let now = cluster.now();
        for ((key, saved), indexes) in parse_values(values)?.into_iter().zip(indexes) {
            // RestoreRefs has set the first pin, unless it has reported a reason not to.
            let is_restored =
                |value: &Ref| value.value.digest == saved.value.digest && value.is_pinned_at(now);
            if let Some(found) = cluster.applied(&key)?.filter(is_restored) {
                batch.refs.push((key, found.revision, indexes));
            }
        }
        batch.check().map_err(Status::invalid_argument)?;
        let count = batch.refs.len() as u64;
        if count > 0 {
            cluster.propose(Command::RestorePins { batch, now }).await?;
        }
        Ok(Response::new(RestoreRecordsResponse { count }))
    }

    async fn restore_blocks(
        &self,
        request: Request<RestoreBlocksRequest>,
    ) -> Result<Response<RestoreRecordsResponse>, Status> {
        let RestoreBlocksRequest { values, writer, at } = self.admit(request).await?;
        if writer.len() > MAX_WRITER_BYTES {
            return Err(Status::invalid_argument(format!(
                "the writer of a block is longer than {MAX_WRITER_BYTES} bytes"
            )));
        }
        self.0.cluster.fresh_state().await?;
        let mut pushes = Vec::new();
        for (key, saved) in parse_values(values)? {
            if !self.has_block(&key, &saved)? {
                pushes.push((key, saved.value.digest));
            }
        }
        let listed = pushes
            .iter()
            .filter(|(key, _)| !blocks::is_for_all_instances(key));
        let count = listed.count() as u64;
        let block = Some(Block { writer, at });
        if !pushes.is_empty() {
            self.0
                .cluster
                .propose(Command::BlockPushes { pushes, block })
                .await?;
        }
        Ok(Response::new(RestoreRecordsResponse { count }))
    }
}

fn messages(text: Bytes, counts: RefCounts) -> Vec<BackupPart> {
    let parts = text.chunks(PART_BYTES).map(|data| BackupPart {
        data: text.slice_ref(data),
        refs: counts.refs,
        pinned_refs: counts.pinned,
        newest_push: counts.newest_push,
    });
    parts.collect()
}

fn parse_values(values: Vec<SavedValue>) -> Result<Vec<(RefKey, Ref)>, Status> {
    if values.len() > MAX_BATCH_REFS {
        return Err(Status::invalid_argument(format!(
            "expected at most {MAX_BATCH_REFS} values in one request"
        )));
    }
    let rows = values.into_iter().map(|value| {
        let SavedValue {
            kind,
            instance,
            uri,
            qualifiers,
            blob,
            flags,
            archive,
        } = value;
        RefRow {
            kind,
            instance,
            uri,
            qualifiers,
            blob,
            flags,
            archive,
            ..RefRow::default()
        }
    });
    rows.map(|row| ref_of_row(row, 0).map_err(Status::invalid_argument))
        .collect()
}
