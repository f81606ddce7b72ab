//! Admission of writes: reserves space before anything is written, evicting blobs first if
//! necessary.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use weir_core::{
    Error,
    blob::Held,
    types::units::display::{bytes_text, duration_text},
};

use crate::{
    blocking::blocking,
    clock::Clock,
    compressor_control::CompressorControl,
    eviction::{
        candidates::CandidateList,
        horizon::{FillLevel, Horizon},
        permit::EvictionPermit,
        shares::Shares,
    },
    headroom::{Headroom, Resource},
    index::Index,
    layout::upload_len,
    lease_state::Source,
    maintenance_queue::{EvictionScope, MaintenanceQueue},
    purged::Purged,
    volume::{DiskSpace, Reservation, Volume},
};

/// Maximum number of times that a write frees space. It must try again whenever another write takes
/// that space first.
const MAX_ADMISSION_ATTEMPTS: u32 = 16;

/// Maximum time that a write waits for the compressor to free space before it is rejected.
const COMPRESSION_WAIT: Duration = Duration::from_secs(5);

/// Decides which writes the store accepts, and explains rejections.
pub(crate) struct Admission {
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) purged: Arc<Purged>,
    pub(crate) maintenance: Arc<MaintenanceQueue>,
    pub(crate) candidates: Arc<CandidateList>,
    pub(crate) horizon: Arc<Horizon>,
    pub(crate) headroom: Arc<Headroom>,
    pub(crate) shares: Arc<Shares>,
    pub(crate) permit: Arc<EvictionPermit>,
    pub(crate) compressor: Arc<CompressorControl>,
    /// A summary of what retention rules and pins retain, for error messages. The blocking mutex is
    /// held only to copy it.
    pub(crate) retention_summary: Mutex<String>,
}

impl Admission {
    /// Reserves space for a blob, waiting for an eviction if necessary. An unleased replica is
    /// admitted only below the high-water mark, and evicts only blobs that were used less recently.
    /// Any other blob waits for the compressor if nothing can be evicted.
    pub(crate) async fn admit(&self, bytes: u64, source: Source) -> Result<Reservation, Error> {
        let moment = self.index.moment(self.clock.now());
        let scope = match source {
            Source::Adopted(lease_state) if !lease_state.is_protected(moment) => {
                EvictionScope::UsedBefore(lease_state.access)
            }
            _ => EvictionScope::Any,
        };
        self.compressor.note_upload(bytes);
        let mut deadline = None;
        for _ in 0..MAX_ADMISSION_ATTEMPTS {
            self.volume.check_writable()?;
            let limit = match scope {
                EvictionScope::UsedBefore(_) => self.volume.high_water(),
                _ => self.volume.limit(),
            };
            if let Some(reservation) = self.volume.reserve(bytes, limit) {
                return Ok(reservation);
            }
            match (self.permit.wait().await, scope) {
                (Err(_), EvictionScope::Any) => break,
                (permitted, _) => permitted?,
            }
            let freed = self.maintenance.free_space(bytes, scope);
            match self.volume.unless_stalled(freed).await {
                Err(Error::Exhausted(_)) if !self.permit.holds() => {}
                Err(full @ Error::Exhausted(_))
                    if matches!(scope, EvictionScope::Any) && self.compressor.is_enabled() =>
                {
                    let until = *deadline.get_or_insert_with(|| Instant::now() + COMPRESSION_WAIT);
                    let freed =
                        async { self.compressor.free_space(bytes, until).await.ok_or(full) };
                    self.volume.unless_stalled(freed).await?;
                }
                freed => freed?,
            }
        }
        Err(self.no_space(bytes))
    }

    /// Checks that the index and the volume's inodes have capacity for `blobs` more blobs, and
    /// waits for an eviction if not. An unleased replica never triggers an eviction.
    pub(crate) async fn admit_blobs(&self, blobs: u64, source: Source) -> Result<(), Error> {
        for resource in Resource::ALL {
            if let Source::Adopted(replica) = source
                && self.headroom.is_above_high_water(resource)
                && !replica.is_protected(self.index.moment(self.clock.now()))
            {
                self.horizon.raise(replica.last_use());
                self.maintenance.wake();
                let reason = "no free space for a copy without evicting more recently used blobs";
                return Err(Error::Exhausted(reason.into()));
            }
            if !self.headroom.fits(resource, blobs) {
                let permitted = self.permit.wait().await;
                permitted.map_err(|_| self.exhausted(resource))?;
                let scope = EvictionScope::Resource(resource);
                let freed = self.maintenance.free_space(blobs, scope);
                self.volume.unless_stalled(freed).await?;
            }
        }
        Ok(())
    }

    /// Returns the total size of the blobs that the compressor has yet to examine, or 0 if it is
    /// disabled.
    pub(crate) fn compressible_bytes(&self) -> u64 {
        if self.compressor.is_enabled() {
            self.index.counts().footprint().backlog
        } else {
            0
        }
    }

    /// In a full store, makes an instance that is over its share evict its own blobs for its
    /// upload. Fails if all its blobs are retained or leased, or if its protected blobs would take
    /// up another instance's share.
    pub(crate) async fn admit_to_share(&self, namespace: u32, bytes: u64) -> Result<(), Error> {
        if self.shares.may_crowd_others(namespace, bytes) {
            if !self.shares.has_current_scan() {
                let shares = self.shares.clone();
                blocking(move || shares.scan()).await?;
            }
            self.shares.check_reserved(namespace, bytes)?;
        }
        if !self.shares.must_evict_own(namespace, bytes) {
            return Ok(());
        }
        self.permit.wait().await?;
        let freed = self.maintenance.free_space(bytes, EvictionScope::OverShare);
        self.volume.unless_stalled(freed).await
    }

    /// Returns `true` if the replica is purged, is superseded, or would be evicted again. See
    /// [`weir_core::blob::Inventory::declines`].
    pub(crate) fn declines(&self, blob: &Held) -> bool {
        if self.purged.contains(&blob.digest) || self.index.is_superseded(&blob.digest) {
            return true;
        }
        let now = self.clock.now();
        let is_retained = self.index.moment(now).is_valid_mark(blob.pass);
        if blob.lease_seconds > 0 || is_retained || blob.digest.is_empty_blob() {
            return false;
        }
        let high_water = self.volume.high_water();
        let fill = FillLevel {
            used: if self.headroom.is_low() {
                high_water
            } else {
                self.volume.used()
            },
            high_water,
        };
        if self.shares.is_over_share(blob.digest.space.namespace) {
            return true;
        }
        let last_use = now.saturating_sub(blob.idle_seconds);
        self.horizon
            .declines(last_use, upload_len(blob.digest.size), fill)
    }

    /// Returns the error for a write of `bytes` for which nothing can be evicted, and records the
    /// rejection.
    pub(crate) fn no_space(&self, bytes: u64) -> Error {
        let limit = self.volume.limit();
        let size = bytes_text(bytes);
        let reason = match self.volume.short_disk() {
            Some(disk) => self.disk_is_full(&size, disk),
            None if bytes > limit => format!(
                "{size} exceeds this node's total capacity ({}); raise store.capacity",
                bytes_text(limit)
            ),
            None => format!(
                "no space for {size}: this node is full ({} of {}), and {}",
                bytes_text(self.volume.used()),
                bytes_text(limit),
                self.explain_no_eviction("raise store.capacity")
            ),
        };
        self.volume.reject_write(Some(bytes), reason)
    }

    /// Returns the error for a write that is rejected because index memory or inodes are exhausted,
    /// and records the rejection.
    pub(crate) fn exhausted(&self, resource: Resource) -> Error {
        let reason = match resource {
            Resource::Index => format!(
                "no memory for more blobs: this node's index has reached its limit of {} blobs, \
                 and {}",
                self.headroom.blob_limit(),
                self.explain_no_eviction("raise its memory limit (node.memory_limit)")
            ),
            Resource::Inodes => format!(
                "no inodes for more files: the volume has {} left, and {}",
                self.volume.free_inodes(),
                self.explain_no_eviction("remove other files, use a volume with more inodes")
            ),
        };
        self.volume.reject_write(Some(u64::MAX), reason)
    }

    /// Returns the message for a rejection caused by a full disk, which a larger `store.capacity`
    /// would not prevent.
    fn disk_is_full(&self, size: &str, DiskSpace { total, free }: DiskSpace) -> String {
        let own = self.volume.used();
        let others = total.saturating_sub(free).saturating_sub(own);
        let advice = if others >= own {
            "; remove other files or enlarge the volume".to_owned()
        } else {
            format!(", and {}", self.explain_no_eviction("enlarge the volume"))
        };
        format!(
            "no space on the disk: {size} do not fit; of its {}, other files take {} and this \
             node's blobs {}{advice}",
            bytes_text(total),
            bytes_text(others),
            bytes_text(own)
        )
    }

    /// Explains why nothing is evicted, if that is because the leases from before a start are
    /// unknown.
    pub(crate) fn explain_unknown_leases(&self) -> Option<String> {
        let now = self.clock.now();
        let until = match self.index.lease_floor(now).saturating_sub(now) {
            _ if self.index.has_lost_marks() => {
                "for one lease period after its start, and until a retention pass has ended".into()
            }
            0 => return None,
            seconds => format!("for another {}", duration_text(seconds.into())),
        };
        Some(format!(
            "its leases are unknown, because its checkpoint or lease journal was damaged or could \
             not be written, so it evicts nothing {until}"
        ))
    }

    /// Explains why nothing can be evicted, and lists the remedies. `grow` is the first remedy to
    /// suggest.
    fn explain_no_eviction(&self, grow: &str) -> String {
        if !self.permit.holds() {
            return "it may have missed a pin, so it evicts nothing until it has reached a leader \
                    and caught up; see `weir status`"
                .into();
        }
        if let Some(reason) = self.explain_unknown_leases() {
            return format!("{reason}; to accept uploads sooner, {grow}, or add a node");
        }
        let retention_summary = self.retention_summary.lock().clone();
        let (retained, less) = match &*retention_summary {
            "" => (String::new(), ""),
            summary => (
                format!(", or is retained (in the cluster: {summary})"),
                "retain less (`weir retention plan`), ",
            ),
        };
        // A running build relies on its leases, so lowering the setting does not shorten existing
        // ones.
        let now = self.clock.now();
        let end = self.candidates.next_lease_end();
        let next = match end.saturating_sub(now) {
            0 => String::new(),
            seconds => format!("; the next ends in {}", duration_text(seconds.into())),
        };
        format!(
            "every blob on it was uploaded, looked up or read within the period of the setting \
             `lease`{retained}; {grow}, add a node, {less}or shorten the lease (leases already \
             granted keep their length{next})"
        )
    }
}
