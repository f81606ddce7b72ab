//! Write quorum of one blob: the number of copies and of zones that make it durable.
//!
//! Pure. `weir_replication::gateway::quorum` counts acknowledgements against it.

/// Acknowledgements that a write needs, and the distinct zones they must come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuorumSize {
    acks: usize,
    zones: usize,
}

impl QuorumSize {
    /// W acks, or as many as there are owners (at least one), from min(W, zones
    /// of the owners) zones.
    pub fn new(write_quorum: usize, owner_zones: impl Iterator<Item = Option<usize>>) -> Self {
        let (mut owners, mut zones) = (0, ZoneSet::default());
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

    /// Acks needed.
    #[must_use]
    pub fn acks(self) -> usize {
        self.acks
    }

    /// Zones they must come from.
    #[must_use]
    pub fn zones(self) -> usize {
        self.zones
    }
}

/// Zones as bits. Zones from the 64th on share the last bit: two of them count
/// as one, on both sides of the comparison, which may ask for less spread in a
/// cluster of more than 64 zones but never counts an ack as more than it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[doc(hidden)]
pub struct ZoneSet(u64);

impl ZoneSet {
    /// This set and one zone more; a node without a zone adds nothing.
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
