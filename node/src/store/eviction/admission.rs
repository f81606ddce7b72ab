//! Admission of writes: space is reserved before anything is written, and what
//! is in the way is evicted first.

use weir_cluster::Error;

use crate::{
    status::bytes_text,
    store::{core::Core, index::retention::Source, maintenance::Room, volume::Reservation},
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
        let why = match bytes > limit {
            true => format!(
                "{size} are more than this node may keep in all ({}); raise store.capacity, or \
                 free space on its volume",
                bytes_text(limit)
            ),
            false => {
                let kept = self.kept.lock().clone();
                let (kept, less) = match &*kept {
                    "" => (String::new(), ""),
                    kept => (
                        format!(", or is kept (in the cluster: {kept})"),
                        "keep less (`weir retention plan`), ",
                    ),
                };
                format!(
                    "no room for {size}: this node is full ({} of {}), and all that it has was \
                     uploaded, asked for or read within the setting `lease`{kept}; raise \
                     store.capacity, add a node, {less}or shorten the lease",
                    bytes_text(self.volume.used()),
                    bytes_text(limit)
                )
            }
        };
        self.volume.refuse(Some(bytes), why)
    }
}
