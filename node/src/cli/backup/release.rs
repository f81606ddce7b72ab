//! Finds the refs of one release in backups, for `weir restore --release`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use weir_admin::pin_label;
use weir_archive::backup_format::Head;
use weir_core::types::printable::printable;
use weir_proto::cluster::{NamedPin, Pin, RefRow};
use weir_state::refs::rows::pins_of_row;

use super::Source;

/// Most pin names in the error for an unknown one.
const LISTED_NAMES: usize = 200;

pub(super) struct Release {
    /// Of the newest intact backup.
    pub(super) head: Head,
    /// Each with no pins but those of the release.
    pub(super) rows: Vec<RefRow>,
}

impl Release {
    /// Searches all backups of the source. Of each ref it takes the newest row that belongs to the
    /// release: a later one may have lost the pin, and then its content.
    pub(super) fn find(source: &Source, name: &str) -> anyhow::Result<Self> {
        let (mut rows, mut names) = (BTreeMap::new(), BTreeSet::new());
        let newest = source.open_all(&mut |backup| {
            for row in backup.refs()? {
                let row = row?;
                let mut pins = pins_of_row(&row);
                names.extend(pins.iter().map(|pin| label(pin).to_owned()));
                pins.retain(|pin| label(pin) == name);
                if !pins.is_empty() || (row.archive != 0 && row.uri == name) {
                    let key = [&row.kind, &row.instance, &row.uri].map(String::clone);
                    let key = (key, row.qualifiers.clone());
                    rows.entry(key).or_insert_with(|| with_pins(row, pins));
                }
            }
            Ok(())
        })?;
        if rows.is_empty() {
            names.remove("");
            bail!(
                "no backup has a pin named {name:?}, or an archived ref with that URI. {}",
                names_text(&names)
            );
        }
        Ok(Self {
            head: newest.head,
            rows: rows.into_values().collect(),
        })
    }

    /// The number of refs whose pin has expired by this Unix second.
    pub(super) fn ended_pins(&self, now: u64) -> u64 {
        let pins = self.rows.iter().filter_map(|row| row.pin.as_ref());
        pins.filter(|pin| (1..=now).contains(&pin.until)).count() as u64
    }
}

fn label(pin: &NamedPin) -> &str {
    pin_label(&pin.name, &pin.note)
}

fn with_pins(row: RefRow, pins: Vec<NamedPin>) -> RefRow {
    let longest = pins.iter().max_by_key(|pin| (pin.until == 0, pin.until));
    let pin = longest.map(|pin| Pin {
        until: pin.until,
        note: pin.note.clone(),
    });
    RefRow { pin, pins, ..row }
}

fn names_text(names: &BTreeSet<String>) -> String {
    let listed = names.iter().take(LISTED_NAMES).map(|name| printable(name));
    let listed = listed.collect::<Vec<_>>().join(", ");
    match names.len() {
        0 => "There are no named pins".to_owned(),
        1..=LISTED_NAMES => format!("There are these pins: {listed}"),
        all => format!("There are {all} pins, among them: {listed}"),
    }
}
