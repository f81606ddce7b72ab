//! The releases of a backup. Each release is stored once, and refs refer to it by its position.

use std::{collections::BTreeMap, mem, ops::Range};

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use weir_metadata::{
    Pin, PinId,
    refs::rows::{named_pin, pins_of_row, ref_of_row},
};
use weir_proto::cluster::{self as proto, RefRow};

use super::LineId;

/// The maximum number of releases in a backup. It is ten times what a cluster may create, since
/// earlier versions had no limit.
const MAX_SAVED_RELEASES: usize = 500_000;

/// The named or owned pins of a backup, in the order of their first use.
#[derive(Default)]
pub struct ReleaseTable {
    pins: Vec<(PinId, Pin)>,
    /// Positions of the pins that were added by [`Self::intern`].
    interned: BTreeMap<(PinId, Pin), u32>,
}

/// A set of positions in a [`ReleaseTable`], stored as ascending half-open ranges.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Positions(Vec<(u32, u32)>);

/// A ref that was read from a backup of any format version.
#[derive(Clone)]
pub struct SavedRef {
    /// The ref's row. The only pin it can contain is the operators' unnamed pin.
    pub row: RefRow,
    pub releases: Positions,
}

impl ReleaseTable {
    pub fn pins(&self) -> &[(PinId, Pin)] {
        &self.pins
    }

    /// Returns the releases at these positions.
    pub fn at(&self, positions: &Positions) -> impl Iterator<Item = &(PinId, Pin)> {
        positions.iter().filter_map(|at| self.pins.get(at as usize))
    }

    /// Appends a release, and returns its position.
    pub(super) fn push(&mut self, release: (PinId, Pin)) -> anyhow::Result<u32> {
        ensure!(
            self.pins.len() < MAX_SAVED_RELEASES,
            "there are more than {MAX_SAVED_RELEASES} releases"
        );
        ensure!(!release.0.is_default(), "a release has no name or owner");
        self.pins.push(release);
        Ok(u32::try_from(self.pins.len() - 1)?)
    }

    /// Returns the position of a release, and appends it unless an earlier call has.
    pub(super) fn intern(&mut self, release: (PinId, Pin)) -> anyhow::Result<u32> {
        if let Some(position) = self.interned.get(&release) {
            return Ok(*position);
        }
        let position = self.push(release.clone())?;
        self.interned.insert(release, position);
        Ok(position)
    }

    /// Moves the named and owned pins of a row to this table, and returns their positions.
    pub(super) fn take_pins(&mut self, row: &mut RefRow) -> anyhow::Result<Vec<u32>> {
        let mut positions = Vec::new();
        row.pin.take_if(|_| !row.pins.is_empty());
        for pin in mem::take(&mut row.pins) {
            let name = pin.name;
            let owner = pin.owner;
            let until = pin.until;
            let note = pin.note;
            let id = PinId { name, owner };
            if id.is_default() {
                row.pin = Some(proto::Pin { until, note });
                continue;
            }
            let until = (until > 0).then_some(until);
            positions.push(self.intern((id, Pin { until, note }))?);
        }
        Ok(positions)
    }
}

impl Positions {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = u32> {
        self.within(0..u32::MAX)
    }

    pub fn within(&self, range: Range<u32>) -> impl Iterator<Item = u32> {
        let ranges = self.0.iter();
        ranges.flat_map(move |(start, end)| range.start.max(*start)..range.end.min(*end))
    }

    /// Returns `true` if the ranges are in ascending order and within the bounds of `table`.
    pub(super) fn fit(&self, table: &ReleaseTable) -> bool {
        let bounds = self.0.iter().flat_map(|(start, end)| [*start, *end]);
        let bounds = bounds.map(|bound| bound as usize);
        bounds.chain([table.pins.len()]).is_sorted()
    }
}

impl From<Vec<u32>> for Positions {
    fn from(mut positions: Vec<u32>) -> Self {
        positions.sort_unstable();
        let runs = positions.chunk_by(|one, next| next - one <= 1);
        Self(runs.map(|run| (run[0], run[run.len() - 1] + 1)).collect())
    }
}

impl SavedRef {
    pub(super) fn id(&self) -> anyhow::Result<LineId> {
        let (key, _) = ref_of_row(self.row.clone(), 0).map_err(anyhow::Error::msg)?;
        Ok(LineId::of_ref(&key)?)
    }

    pub fn has_pins(&self) -> bool {
        self.row.pin.is_some() || !self.releases.is_empty()
    }

    /// Returns the ref's row with the given releases added as inline pins.
    pub fn row_with<'a>(&self, releases: impl IntoIterator<Item = &'a (PinId, Pin)>) -> RefRow {
        let mut pins = pins_of_row(&self.row);
        pins.extend(releases.into_iter().map(|(id, pin)| named_pin(id, pin)));
        let longest = pins.iter().max_by_key(|pin| (pin.until == 0, pin.until));
        let pin = longest.map(|pin| proto::Pin {
            until: pin.until,
            note: pin.note.clone(),
        });
        RefRow {
            pin,
            pins,
            ..self.row.clone()
        }
    }
}
