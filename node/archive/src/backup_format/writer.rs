//! Writes a backup, a line at a time.

use std::{collections::BTreeMap, io::Write, mem};

use anyhow::{Context, ensure};
use serde::Serialize;
use sha2::{Digest, Sha256};
use weir_proto::cluster::RefRow;
use weir_state::{
    Pin, PinId, Ref, RefKey,
    archive::signing::SigningKey,
    records::{Record, RecordKey},
    refs::{RefCounts, rows::row as row_of_ref},
    releases::ReleaseSet,
};

use super::{
    BackupRef, Head, INLINE_PINS_VERSION, ReleaseTable, SavedRecord,
    file::{End, hex},
    seal::Signature,
};

/// Writer of a backup. It writes each line separately, so `W` should be buffered.
pub struct Writer<W> {
    out: W,
    sum: Sha256,
    counts: RefCounts,
    /// Id of the archive that the backup's head names, if any.
    archive: Option<u32>,
    has_inline_pins: bool,
    releases: ReleaseTable,
    /// The number of releases whose lines have been written.
    written_releases: usize,
    /// Maps the number of each release in the cluster to its position in the backup.
    positions: BTreeMap<u64, u32>,
}

impl<W: Write> Writer<W> {
    pub fn begin(out: W, head: &Head) -> anyhow::Result<Self> {
        let mut writer = Self {
            out,
            sum: Sha256::new(),
            counts: RefCounts::default(),
            archive: head.archive.as_ref().map(|config| config.id.0),
            has_inline_pins: head.weir_backup == INLINE_PINS_VERSION,
            releases: ReleaseTable::default(),
            written_releases: 0,
            positions: BTreeMap::new(),
        };
        writer.line(head)?;
        Ok(writer)
    }

    /// Adds a ref whose pins are all inline.
    pub fn add(&mut self, row: RefRow) -> anyhow::Result<()> {
        self.add_row(row, Vec::new())
    }

    /// Adds a stored ref that belongs to the releases with these numbers. Each release is looked up
    /// only once per backup.
    pub fn add_stored(
        &mut self,
        (key, mut found): (RefKey, Ref),
        numbers: &ReleaseSet,
        look_up: impl Fn(u64) -> Option<(PinId, Pin)>,
    ) -> anyhow::Result<()> {
        ensure!(
            numbers.is_empty() || !self.has_inline_pins,
            "the cluster was finalized during the backup; try again"
        );
        let mut positions = Vec::new();
        for number in numbers.iter() {
            if let Some(position) = self.positions.get(&number) {
                positions.push(*position);
            } else if let Some(release) = look_up(number) {
                let position = self.releases.push(release)?;
                self.positions.insert(number, position);
                positions.push(position);
            }
        }
        mem::take(&mut found.releases);
        // A row normally has only the display form of identities, but a revert needs their aliases
        // too.
        let row = RefRow {
            pushed_by: found.value.pushed_by.clone(),
            first_pushed_by: found.first_push.iter().map(|first| &*first.by).collect(),
            ..row_of_ref(key, found)
        };
        self.add_row(row, positions)
    }

    /// Adds a block or a part of the history. A restore derives all other records from the refs.
    pub fn add_record(&mut self, key: RecordKey, record: Record) -> anyhow::Result<()> {
        match (key, record) {
            _ if self.has_inline_pins => Ok(()),
            (RecordKey::Block(key, target), Record::Block(block)) => {
                self.line(&SavedRecord::Block { key, target, block })
            }
            (RecordKey::Entry(lane, _), Record::Entry(entry)) => {
                self.line(&SavedRecord::History { lane, entry })
            }
            (_, Record::HistoryIndex(index)) => {
                for (lane, bounds) in index.lanes {
                    if let Some(until) = bounds.discarded_until {
                        self.line(&SavedRecord::Discarded { lane, until })?;
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Returns the totals of the refs written so far.
    pub fn counts(&self) -> RefCounts {
        self.counts
    }

    pub(crate) fn out(&mut self) -> &mut W {
        &mut self.out
    }

    /// Writes the last line. With a key, the backup is signed under the name of its object, which is
    /// empty for a file.
    pub fn finish(mut self, key: Option<&SigningKey>, name: &str) -> anyhow::Result<W> {
        let sha256 = hex(self.sum.clone());
        let signature = key.map(|key| Signature::new(key, name, &sha256));
        self.line(&End {
            refs: self.counts.refs,
            sha256,
            signature: signature.transpose()?,
        })?;
        self.out.flush().context("cannot write the backup")?;
        Ok(self.out)
    }

    fn add_row(&mut self, mut row: RefRow, mut positions: Vec<u32>) -> anyhow::Result<()> {
        let is_pinned = row.pin.is_some() || !positions.is_empty();
        self.counts.add(row.pushed_at, is_pinned);
        if !self.has_inline_pins {
            positions.extend(self.releases.take_pins(&mut row)?);
        }
        while let Some(release) = self.releases.pins().get(self.written_releases) {
            let (PinId { name, owner }, Pin { until, note }) = release.clone();
            self.line(&SavedRecord::Release {
                name,
                owner,
                until,
                note,
            })?;
            self.written_releases += 1;
        }
        // A ref may still name an archive that was removed.
        let archive = self.archive.filter(|id| *id == row.archive);
        let mut saved = BackupRef::from(row);
        (saved.archive, saved.releases) = (archive, positions.into());
        self.line(&saved)
    }

    fn line(&mut self, line: &impl Serialize) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec(line)?;
        text.push(b'\n');
        self.sum.update(&text);
        self.out.write_all(&text).context("cannot write the backup")
    }
}
