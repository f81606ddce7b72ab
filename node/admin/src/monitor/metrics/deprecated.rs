//! Former names of metrics, for dashboards and alerts that still use them.

use weir_core::report::Report;

use super::Page;

impl Page {
    pub(super) fn deprecated(&mut self, own: &Report) {
        let repair = &own.repair;
        for (name, replacement, value) in [
            ("blobs", "weir_store_blobs", own.blobs),
            ("bytes", "weir_store_bytes of the kind blobs", own.bytes),
            (
                "capacity_bytes",
                "weir_store_limit_bytes",
                own.capacity_bytes,
            ),
            (
                "repair_lacking_blobs",
                "weir_repair_blobs_remaining",
                repair.lacking_blobs,
            ),
            (
                "repair_lacking_bytes",
                "weir_repair_bytes_remaining",
                repair.lacking_bytes,
            ),
            (
                "repair_bytes_per_second",
                "the rate of weir_repair_fetched_bytes_total",
                repair.bytes_per_second,
            ),
        ] {
            self.gauge(name, &format!("Deprecated: use {replacement}"), value);
        }
    }
}
