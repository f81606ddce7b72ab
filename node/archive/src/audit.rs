//! Detects backups that were edited, swapped or damaged, and records them in the agreed state.
//!
//! The leader lists the backups regularly, and reads those that it has not read yet or whose ETag
//! has changed. A rejected backup is not deleted early: it is evidence, and in a versioned bucket
//! the original would be deleted with it.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use anyhow::Context;
use tokio::time::Instant;
use weir_core::background::Task;
use weir_metadata::{
    archive::{
        NO_ARCHIVE,
        signing::{MAX_NAMED_BACKUPS, Signing, Trust},
    },
    leader_loop::{LeaderLoop, Turn},
};

use crate::{
    Archive, MAX_CHECK_PAUSE,
    authenticity::Authenticator,
    backup_format::Seal,
    backups::{self, Backup},
    bucket::{Bucket, BucketError, Object, Tag},
    keys::SIGNING_ATTEMPTS,
    marker::Marker,
    round::short_text,
};

/// Shortest time between two audits. Each costs two requests if nothing has changed.
const INTERVAL: Duration = Duration::from_secs(30);

/// Compressed bytes that one background audit reads before it leaves the remaining backups to the
/// next audit.
const BACKGROUND_BYTES: u64 = 16 << 20;

/// The backups that this node has read, each with its ETag hash and either its seal or a
/// description of its damage.
pub(super) type Readings = BTreeMap<Backup, (Tag, Result<Seal, String>)>;

/// Which backups an audit reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// New and changed backups, up to [`BACKGROUND_BYTES`].
    Background,
    /// All new and changed backups.
    Changed,
    All,
}

/// Audits the backups regularly while this node is the leader. Runs until the node stops.
pub(super) async fn run(archive: Arc<Archive>, task: Task) {
    let mut seen = None;
    let mut idle_since = Instant::now();
    let mut due = Instant::now();
    let mut turns = LeaderLoop::new(Arc::downgrade(&archive), INTERVAL);
    while let Some(Turn { state, roles, .. }) = turns.next().await {
        let agreed = state
            .archive
            .as_ref()
            .filter(|archive| archive.signing.is_some());
        let activity = agreed.map(|archive| {
            (
                roles.term,
                archive.requested,
                archive.progress.archived_refs,
                archive.progress.pinned,
            )
        });
        if mem::replace(&mut seen, activity) != activity {
            (idle_since, due) = (Instant::now(), Instant::now());
        }
        if agreed.is_none() || Instant::now() < due {
            continue;
        }
        match task.run(archive.audit(Depth::Background)).await {
            Ok(problems) if problems.is_empty() => {
                due = Instant::now() + idle_since.elapsed().min(MAX_CHECK_PAUSE)
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot check the backups; will retry"),
        }
    }
}

impl Archive {
    /// Returns an authenticator with this cluster's knowledge of who may have signed the backups in
    /// its bucket.
    pub async fn authenticator(&self) -> anyhow::Result<Authenticator> {
        let state = self.state();
        let agreed = state.archive.as_ref().context(NO_ARCHIVE)?;
        let marker =
            async { Marker::read(&self.reader.bucket(&agreed.config.bucket).await?).await };
        // Damaging or deleting the marker must not relax the check.
        let marker = marker.await.ok().flatten().zip(state.cluster);
        let is_owner = marker.is_none_or(|(marker, cluster)| marker.is_owned_by(cluster));
        Ok(Authenticator::of_cluster(agreed, is_owner))
    }

    /// Acknowledges the currently rejected backups, so that they are no longer reported. They
    /// remain rejected.
    pub async fn acknowledge_rejected_backups(&self) -> anyhow::Result<()> {
        let Some(mut signing) = self.public_signing() else {
            return Ok(());
        };
        if signing.unacknowledged().next().is_none() {
            return Ok(());
        }
        signing.rejected.values_mut().for_each(|flag| *flag = true);
        self.change_signing(signing).await
    }

    /// Checks the backups. Returns the name and problem of each backup that needs an operator's
    /// attention.
    pub(super) async fn audit(&self, depth: Depth) -> anyhow::Result<BTreeMap<String, String>> {
        let state = self.state();
        let config = &state.archive.as_ref().context(NO_ARCHIVE)?.config;
        let bucket = self.reader.bucket(&config.bucket).await?;
        let written = self.backup_cache.lock().written.clone();
        let mut listed = backups::objects(&bucket).await?;
        // The barrier follows the listing, so that the state has the key of every listed backup.
        self.parts.consensus.barrier().await?;
        if self.public_signing().is_none() {
            // Check only the newest backup. Without a signing record, damage to older ones could
            // never be acknowledged.
            listed.truncate(1);
        }
        let (readings, vouching) = self.read_backups(&bucket, &listed, depth).await?;
        let listed: Vec<_> = listed.into_iter().map(|(backup, _)| backup).collect();
        let mut attempts = 1;
        let mut problems = loop {
            match self
                .update_rejected(&listed, &readings, vouching.as_ref())
                .await
            {
                Err(_) if attempts < SIGNING_ATTEMPTS => attempts += 1,
                problems => break problems?,
            }
        };
        // A restore must find an authentic backup first, and it must not be an outdated one.
        let newest = listed.first().map(|backup| &backup.name);
        if let Some(name) = newest
            && let Some(base) = broken_base(&listed, &problems)
        {
            problems.insert(
                name.clone(),
                format!("it builds on backup number {base}, which is missing or altered"),
            );
        }
        if written.is_some_and(|(backup, _)| listed.first() < Some(&backup))
            || newest.is_some_and(|name| problems.contains_key(name))
        {
            self.backup_cache.lock().is_newest_lost = true;
        }
        let rejected = self.public_signing().map(|signing| signing.rejected);
        let rejected = rejected.unwrap_or_default();
        problems.retain(|name, _| rejected.get(name) != Some(&true) || Some(name) == newest);
        if listed.is_empty() {
            problems.insert(backups::DIRECTORY.into(), "there is no backup".into());
        }
        Ok(problems)
    }

    /// Reads the backups that `depth` selects, and updates the cached results. Also returns the
    /// trust record of the newest backup that was read.
    async fn read_backups(
        &self,
        bucket: &Bucket,
        newest_first: &[(Backup, Object)],
        depth: Depth,
    ) -> anyhow::Result<(Readings, Option<(Backup, Trust)>)> {
        let known = self.backup_cache.lock().readings.clone();
        let mut readings = Readings::new();
        let mut vouching = None;
        let mut bytes = 0;
        for (backup, object) in newest_first {
            match known.get(backup) {
                Some(reading) if reading.0 == object.tag && depth != Depth::All => {
                    readings.insert(backup.clone(), reading.clone());
                    continue;
                }
                // The limit applies only to new backups. A backup that has changed is always read.
                None if depth == Depth::Background && bytes >= BACKGROUND_BYTES => continue,
                _ => bytes += object.size,
            }
            let seal = match backups::summary(bucket, &backup.name).await {
                Ok(Ok(read)) => {
                    vouching = vouching.or(read.head.trust.map(|trust| (backup.clone(), trust)));
                    Ok(read.seal)
                }
                Ok(Err(damage)) => Err(short_text(damage)),
                Err(error) => match error.downcast_ref::<BucketError>() {
                    // The backup has been pruned since the listing.
                    Some(BucketError::NotFound(_)) => continue,
                    // One object that is locked or in cold storage must not hide edits of the
                    // others.
                    Some(error) if error.is_rejection() && !readings.is_empty() => continue,
                    _ => return Err(error),
                },
            };
            readings.insert(backup.clone(), (object.tag, seal));
        }
        if readings != known {
            self.backup_cache.lock().readings.clone_from(&readings);
            self.notes_changed.notify_one();
        }
        Ok((readings, vouching))
    }

    /// Returns the problem of each rejected backup, and updates the list of rejected backups in the
    /// agreed state.
    async fn update_rejected(
        &self,
        listed: &[Backup],
        readings: &Readings,
        vouching: Option<&(Backup, Trust)>,
    ) -> anyhow::Result<BTreeMap<String, String>> {
        let before = self.public_signing();
        let mut authenticator = self.authenticator().await?;
        // After a start from a snapshot, later backups of this cluster may trust keys that its
        // state does not know.
        if let Some((backup, vouched)) = vouching
            && let Some((_, Ok(seal))) = readings.get(backup)
        {
            authenticator.learn_from(backup, seal, Some(vouched));
        }
        let mut problems = BTreeMap::new();
        for (backup, (_, seal)) in readings {
            let check = |seal| authenticator.check(Some(backup), &seal).map_err(short_text);
            let problem = seal.clone().and_then(check).err();
            problems.extend(problem.map(|problem| (backup.name.clone(), problem)));
        }
        let (Some(before), Some(mut trust)) = (before, authenticator.trust) else {
            return Ok(problems);
        };
        update_trust(&mut trust, listed, readings);
        let rejected = listed.iter().filter_map(|backup| {
            let name = &backup.name;
            let known = before.rejected.get(&backup.name);
            let stays = known.is_some() && !readings.contains_key(backup);
            (stays || problems.contains_key(name)).then(|| (name.clone(), known == Some(&true)))
        });
        let after = Signing {
            key: None,
            trust,
            rejected: rejected.take(MAX_NAMED_BACKUPS).collect(),
            revision: before.revision,
        };
        if after != before {
            self.change_signing(after).await?;
            for (name, problem) in &problems {
                if !before.rejected.contains_key(name) {
                    tracing::error!(name, problem, "a backup in the bucket has been altered");
                }
            }
        }
        Ok(problems)
    }

    /// Returns the agreed signing record without the private key, which a proposed change does not
    /// have to repeat.
    fn public_signing(&self) -> Option<Signing> {
        let signing = self.state().archive.as_ref()?.signing.clone()?;
        Some(Signing {
            key: None,
            ..signing
        })
    }
}

/// Returns the sequence number of a missing or rejected backup that the newest one builds on.
fn broken_base(newest_first: &[Backup], problems: &BTreeMap<String, String>) -> Option<u64> {
    let chain = backups::with_bases(newest_first, &newest_first.first().into_iter().collect());
    let is_intact = |base: u64| {
        chain
            .iter()
            .any(|backup| backup.id.sequence == base && !problems.contains_key(&backup.name))
    };
    chain
        .iter()
        .filter_map(|backup| backup.base)
        .find(|base| !is_intact(*base))
}

/// Records the checksums of unsigned backups, and removes the keys and checksums that no remaining
/// backup needs.
fn update_trust(trust: &mut Trust, newest_first: &[Backup], readings: &Readings) {
    let Some(oldest) = newest_first.last() else {
        return;
    };
    trust.former.retain(|_, last| *last >= oldest.id.sequence);
    (trust.unsigned).retain(|name, _| newest_first.iter().any(|backup| backup.name == *name));
    let unrecorded = trust.unrecorded.take();
    for backup in newest_first {
        let sequence = Some(backup.id.sequence);
        let is_done = match readings.get(backup) {
            _ if sequence > unrecorded => true,
            Some((_, Ok(Seal::Unsigned { checksum }))) => {
                trust.add_unsigned(&backup.name, checksum)
            }
            reading => reading.is_some(),
        };
        if !is_done {
            trust.unrecorded = trust.unrecorded.max(sequence);
        }
    }
}
