//! Write quorum of one blob: the number of copies and of zones that make it durable.
//!
//! This module only computes the requirement. `weir_replication::gateway::quorum` counts
//! acknowledgements against it.

/// Acknowledgements that a write needs, and the distinct zones they must come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuorumSize {
    acks: usize,
    zones: usize,
}

impl QuorumSize {
    /// Computes the quorum for a blob whose owners are in `owner_zones`. It requires W
    /// acknowledgements (or one per owner if there are fewer, but at least one), from as many
    /// distinct zones as the owners allow.
    pub fn new(write_quorum: usize, owner_zones: impl Iterator<Item = Option<usize>>) -> Self {
        let mut owners = 0;
        let mut zones = ZoneSet::default();
        for zone in owner_zones {
            owners += 1;
            zones = zones.with(zone);
        }
        let acks = write_quorum.min(owners).max(1);
        Self {
            acks,
            zones: zones.len().min(acks),
        }
    }

    /// Returns the number of acknowledgements required.
    #[must_use]
    pub fn acks(self) -> usize {
        self.acks
    }

    /// Returns the number of distinct zones that the acknowledgements must come from.
    #[must_use]
    pub fn zones(self) -> usize {
        self.zones
    }
}

/// A set of zone numbers, stored as a bitmap. Zones from the 64th on share the last bit and count
/// as one, both in the requirement and in the acknowledgements. A cluster with more than 64 zones
/// may therefore require less spread, but an acknowledgement is never overcounted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ZoneSet(u64);

impl ZoneSet {
    /// Returns this set with `zone` added. `None` adds nothing.
    pub fn with(self, zone: Option<usize>) -> Self {
        match zone {
            Some(zone) => Self(self.0 | 1 << zone.min(63)),
            None => self,
        }
    }

    #[expect(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn covers(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }
}
