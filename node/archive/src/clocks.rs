//! The times that decide about deletions in the bucket.
//!
//! Cluster time is wrong whenever the clocks of a majority are. The bucket has a clock of its own,
//! so a grace period begins at the later of the two times, and ends by the earlier.

use weir_core::clock::unix_now;
use weir_metadata::consensus::cluster_now;

use crate::{Archive, bucket::Bucket};

impl Archive {
    /// Returns the cluster time, for schedules and reports.
    pub(super) fn now(&self) -> u64 {
        cluster_now(&*self.parts.consensus)
    }

    /// Returns a Unix time that the cluster, this node and the bucket have all reached.
    pub(super) fn time_for_expiry(&self, bucket: &Bucket) -> u64 {
        self.now()
            .min(unix_now())
            .min(bucket.time().unwrap_or(u64::MAX))
    }

    /// Returns the Unix time from which a grace period that begins now is counted.
    pub fn start_of_grace(&self) -> u64 {
        let state = self.state();
        let bucket = state
            .archive
            .as_ref()
            .and_then(|archive| self.reader.loaded_bucket(&archive.config.bucket));
        match bucket.and_then(|bucket| bucket.time()) {
            Some(time) => time.max(self.now().min(unix_now())),
            None => self.now(),
        }
    }
}
