//! Brings refs that an earlier cluster version wrote into the current form: it finds out which are
//! failed builds or weak keys, and moves their pins to releases.
//!
//! Nothing waits for this. Pushes and commands inspect a ref themselves when they need its flags.

use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::Instant;
use tonic::Status;
use weir_core::throttle::{DutyCycle, Pacer};
use weir_metadata::{Command, Ref, RefFlags, RefKey};

use super::{PAGE_REFS, REF_BATCH_SIZE, Refs};
use crate::to_status;

/// Duty cycle of the upgrade, which pauses for as long as it has worked.
const PACE: DutyCycle = DutyCycle::new(1.0, Duration::from_secs(10));

/// Maximum number of artifacts that are read concurrently. Each artifact message takes up to 4 MiB.
pub(super) const MAX_CONCURRENT_READS: usize = 4;

impl Refs {
    /// Returns the flags of a ref, and reads its target if it has not been inspected yet. The flags
    /// do not include [`RefFlags::INSPECTED`] if the target cannot be read now.
    pub(crate) async fn flags_of(&self, key: &RefKey, found: &Ref) -> RefFlags {
        self.archive
            .flags_of(key, found)
            .await
            .unwrap_or(found.flags)
    }

    /// Inspects the refs that have no flags yet, and sets their flags in memory only.
    pub(super) async fn inspect(&self, refs: Vec<(&RefKey, &mut Ref)>) {
        let mut reads = Vec::new();
        for (key, found) in refs {
            if found.needs_inspection(key) {
                reads.push(Box::pin(async move {
                    found.flags = self.flags_of(key, found).await
                }));
            }
        }
        stream::iter(reads)
            .buffer_unordered(MAX_CONCURRENT_READS)
            .count()
            .await;
    }

    pub(crate) async fn upgrade_all(&self) -> Result<(), Status> {
        let mut after = None;
        let mut pacer = Pacer::new(PACE, Instant::now());
        while let Some(last) = self.upgrade_page(after.as_ref()).await? {
            after = Some(last);
            pacer.pause().await;
        }
        Ok(())
    }

    /// Upgrades the page of refs after a key. Returns the page's last key, or `None` if it is
    /// empty.
    async fn upgrade_page(&self, after: Option<&RefKey>) -> Result<Option<RefKey>, Status> {
        let page = self.cluster.consensus.applied_refs(after, PAGE_REFS).await;
        let mut page = page.map_err(to_status)?;
        let last = page.last().map(|(key, _)| key.clone());
        page.retain(|(key, found)| {
            found.needs_inspection(key) || found.named_pins().next().is_some()
        });
        self.inspect(page.iter_mut().map(|(key, found)| (&*key, found)).collect())
            .await;
        page.retain(|(key, found)| {
            !found.needs_inspection(key) || found.named_pins().next().is_some()
        });
        for batch in page.chunks(REF_BATCH_SIZE) {
            let refs = batch
                .iter()
                .map(|(key, value)| (key.clone(), value.revision, value.flags))
                .collect();
            self.cluster.propose(Command::UpgradeRefs { refs }).await?;
        }
        Ok(last)
    }
}
