//! One round of archiving: the span in which a leader's view of the bucket can be relied on.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use tokio::time::Instant;
use weir_cluster::{
    Digest,
    state::{
        ClusterState, Command, Ref, RefKey, Response,
        archive::{ArchiveConfig, ArchiveProgress, ArchiveStep},
    },
};

use super::{
    Archive, backups,
    closures::{closure_of, in_tree_order},
    marker,
    selection::closure_id,
    writer::PackWriter,
};
use crate::clock::cluster_now;

/// Time after which a round takes no further ref, so that its work is recorded.
const WRITE_TIME: Duration = Duration::from_secs(300);

/// Refs in one proposal: with the longest keys 2 MiB.
pub(super) const REFS_AT_ONCE: usize = 128;

/// See the [module](self).
pub(super) struct Round<'a> {
    pub(super) archive: &'a Archive,
    pub(super) config: &'a ArchiveConfig,
    pub(super) number: u64,
    /// The agreed state at its beginning.
    pub(super) state: Arc<ClusterState>,
    pub(super) writer: PackWriter,
}

/// Refs whose closures are in packs that were read back.
#[derive(Default)]
pub(super) struct Written {
    /// With their revisions.
    pub(super) refs: BTreeMap<RefKey, u64>,
    /// `true` if time ran out.
    pub(super) has_more: bool,
}

/// Proposes a command, and returns its revision.
pub(super) async fn propose(archive: &Archive, command: Command) -> anyhow::Result<u64> {
    match archive.parts.consensus.propose(command).await? {
        Response::Done { revision } => Ok(revision),
        Response::Refused { reason } => bail!(reason),
    }
}

impl<'a> Round<'a> {
    /// Begins a round, which ends all earlier ones. `number` is set as soon as it is known.
    pub(super) async fn begin(
        archive: &'a Archive,
        config: &'a ArchiveConfig,
        number: &mut u64,
    ) -> anyhow::Result<Self> {
        let cluster = archive.state().cluster.context("there is no cluster yet")?;
        // Before the proposal, so that retries during an outage do not fill the log.
        marker::check_owner(
            &archive.reader.bucket(&config.bucket).await?,
            config,
            cluster,
        )
        .await?;
        let step = ArchiveStep::Begin;
        *number = propose(archive, Command::ChangeArchive { step }).await?;
        // In this order: a pack that is no longer retired in this state is not listed afterwards.
        let state = archive.state();
        let catalog = archive.reader.refresh().await?;
        let is_current = state
            .archive
            .as_ref()
            .is_some_and(|it| it.config == *config);
        ensure!(is_current, "the archive was reconfigured meanwhile");
        Ok(Self {
            archive,
            config,
            number: *number,
            writer: PackWriter::new(archive, Arc::clone(&state), catalog),
            state,
        })
    }

    /// Fails if another round has begun, so that a former leader stops writing.
    pub(super) fn check_current(&self) -> anyhow::Result<()> {
        let round = self.archive.state().archive.as_ref().map(|it| it.round);
        ensure!(
            round == Some(self.number),
            "another round of archiving has begun"
        );
        Ok(())
    }

    pub(super) fn now(&self) -> u64 {
        cluster_now(&*self.archive.parts.consensus)
    }

    /// Writes the closures of refs. Those that cannot be completed are added to `incomplete`.
    pub(super) async fn write_refs(
        &mut self,
        refs: Vec<(RefKey, Ref)>,
        incomplete: &mut HashSet<(Digest, u8)>,
    ) -> anyhow::Result<Written> {
        let (mut written, mut known, started) =
            (Written::default(), HashMap::new(), Instant::now());
        for (key, found) in refs {
            let id = closure_id(&found);
            let is_complete = match known.get(&id) {
                Some(is_complete) => *is_complete,
                None if started.elapsed() >= WRITE_TIME => {
                    written.has_more = true;
                    continue;
                }
                None => self.write_ref(&key, &found).await?,
            };
            known.insert(id, is_complete);
            if is_complete {
                written.refs.insert(key, found.revision);
            } else {
                tracing::info!(uri = ?key.uri, "a ref cannot be archived: a blob is lost or purged");
                incomplete.insert(id);
            }
        }
        self.writer.flush().await?;
        Ok(written)
    }

    /// Writes what the archive is missing of a closure. `false` if it stays incomplete.
    pub(super) async fn write_ref(&mut self, key: &RefKey, found: &Ref) -> anyhow::Result<bool> {
        self.check_current()?;
        let blobs = &*self.archive.parts.blobs;
        let Some(closure) = closure_of(blobs, &self.writer.catalog, found).await? else {
            return Ok(false);
        };
        let mut missing = self.writer.missing(&closure).await?;
        drop(closure);
        if missing.len() > 1 {
            missing = in_tree_order(blobs, key.kind, found, missing).await;
        }
        Ok(self.writer.add(&missing).await? == 0)
    }

    /// Writes a backup in which these refs are archived, and then records that in Raft. Returns
    /// the time of the backup.
    pub(super) async fn commit(&self, refs: &BTreeMap<RefKey, u64>) -> anyhow::Result<u64> {
        let (parts, bucket) = (&self.archive.parts, &self.writer.catalog.bucket);
        // A former leader's backup must not become the newest.
        parts.consensus.barrier().await?;
        let (now, name) = (
            self.now(),
            self.archive.parts.consensus.roles().last_applied,
        );
        self.check_current()?;
        backups::write(bucket, &*parts.consensus, &parts.spool, refs, (now, name)).await?;
        let refs: Vec<_> = refs.iter().map(|(key, at)| (key.clone(), *at)).collect();
        for refs in refs.chunks(REFS_AT_ONCE) {
            let command = Command::ArchiveRefs {
                refs: refs.to_vec(),
                archive: self.config.id,
                round: Some(self.number),
            };
            propose(self.archive, command).await?;
        }
        Ok(now)
    }

    /// Counts the packs.
    pub(super) fn finish(self, progress: &mut ArchiveProgress) {
        let catalog = self.writer.catalog;
        progress.packs = catalog.files().count() as u64;
        progress.pack_bytes = catalog.files().map(|file| file.size).sum();
    }
}
