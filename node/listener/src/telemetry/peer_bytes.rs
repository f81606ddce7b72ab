//! Counts the bytes transferred between this node and the others, by direction and zone.

use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

/// The counters of bytes sent to and received from nodes in the same zone and in other zones.
/// Clones share them.
#[derive(Clone, Debug)]
pub struct PeerBytes {
    series: Family<[(&'static str, &'static str); 2], Counter>,
    pub same_zone: ZoneBytes,
    pub other_zone: ZoneBytes,
}

#[derive(Clone, Debug)]
pub struct ZoneBytes {
    pub sent: Counter,
    pub received: Counter,
}

impl Default for PeerBytes {
    fn default() -> Self {
        let series = Family::default();
        let [same_zone, other_zone] = ["same", "other"].map(|zone| ZoneBytes {
            sent: series.get_or_create_owned(&[("direction", "sent"), ("zone", zone)]),
            received: series.get_or_create_owned(&[("direction", "received"), ("zone", zone)]),
        });
        Self {
            series,
            same_zone,
            other_zone,
        }
    }
}

impl PeerBytes {
    pub(super) fn register(&self, page: &mut Registry) {
        page.register(
            "peer_bytes",
            "Bytes between nodes after compression, by direction (sent or received) and zone (same or other)",
            self.series.clone(),
        );
    }
}
