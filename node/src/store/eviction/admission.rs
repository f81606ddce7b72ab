//! Admission of writes: space is reserved before anything is written, and what
//! is in the way is evicted first.

use weir_cluster::Error;

use crate::{
    status::{bytes_text, duration_text},
    store::{
        core::Core,
        index::retention::Source,
        maintenance::Room,
        volume::{DiskSpace, Reservation},
    },
};

/// Attempts of a write whose freed space others take before it.
const ADMISSION_TRIES: u32 = 16;

impl Core {
    /// Reserves space for a blob; waits for an eviction if there is none. A replica
    /// that is not leased is admitted below the high-water mark only, and evicts
    /// only blobs used earlier than it.
    pub(crate) async fn admit(&self, bytes: u64, source: Source) -> Result<Reservation, Error> {
        let moment = self.index.moment(self.clock.now());
        let room = match source {
            Source::Adopted(retention) if !retention.is_protected(moment) => {
                Room::UsedBefore(retention.access)
            }
            _ => Room::Any,
        };
        for _ in 0..ADMISSION_TRIES {
            self.volume.check_writable()?;
            let limit = match room {
                Room::UsedBefore(_) => self.volume.high_water(),
                _ => self.volume.limit(),
            };
            if let Some(reservation) = self.volume.reserve(bytes, limit) {
                return Ok(reservation);
            }
            let freed = self.maintenance.free_space(bytes, room);
            self.volume.unless_stalled(freed).await?;
        }
        Err(self.no_space(bytes))
    }

    /// Refuses a write for which nothing can be evicted.
    pub(crate) fn no_space(&self, bytes: u64) -> Error {
        let limit = self.volume.limit();
        let size = bytes_text(bytes);
        let why = match self.volume.short_disk() {
            Some(disk) => self.disk_is_full(&size, disk),
            None if bytes > limit => format!(
                "{size} are more than this node may keep in all ({}); raise store.capacity",
                bytes_text(limit)
            ),
            None => format!(
                "no room for {size}: this node is full ({} of {}), and {}",
                bytes_text(self.volume.used()),
                bytes_text(limit),
                self.why_nothing_is_evicted("raise store.capacity")
            ),
        };
        self.volume.refuse(Some(bytes), why)
    }

    /// Explains a refusal that a larger `store.capacity` would not prevent.
    fn disk_is_full(&self, size: &str, DiskSpace { total, free }: DiskSpace) -> String {
        let own = self.volume.used();
        let others = total.saturating_sub(free).saturating_sub(own);
        let advice = match others >= own {
            true => "; remove other files or enlarge the volume".to_owned(),
            false => format!(
                ", and {}",
                self.why_nothing_is_evicted("enlarge the volume")
            ),
        };
        format!(
            "no room on the disk: {size} do not fit; of its {}, other files take {} and this \
             node's blobs {}{advice}",
            bytes_text(total),
            bytes_text(others),
            bytes_text(own)
        )
    }

    /// The cause and the remedies, of which `grow` is the first.
    fn why_nothing_is_evicted(&self, grow: &str) -> String {
        if self.index.lacks_marks() {
            return "it lost its record of kept blobs in a crash, so it evicts nothing until the \
                    next retention pass has ended"
                .into();
        }
        let kept = self.kept.lock().clone();
        let (kept, less) = match &*kept {
            "" => (String::new(), ""),
            kept => (
                format!(", or is kept (in the cluster: {kept})"),
                "keep less (`weir retention plan`), ",
            ),
        };
        // A lease is a promise to a running build, so a shorter setting does not cut it.
        let now = self.clock.now();
        let end = self
            .candidates
            .next_lease_end()
            .max(self.index.lease_floor(now));
        let next = match end.saturating_sub(now) {
            0 => String::new(),
            seconds => format!("; the next ends in {}", duration_text(seconds.into())),
        };
        format!(
            "all that it has was uploaded, asked for or read within the setting `lease`{kept}; \
             {grow}, add a node, {less}or shorten the lease (leases already granted keep their \
             length{next})"
        )
    }
}
