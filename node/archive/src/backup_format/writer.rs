//! Writes a backup, a line at a time.

use std::{
    collections::{BTreeMap, HashMap, hash_map::Entry},
    io::Write,
    mem,
};

use anyhow::Context;
use serde::Serialize;
use sha2::{Digest, Sha256};
use weir_metadata::{
    Pin, PinId, Ref, RefKey,
    archive::signing::SigningKey,
    records::{Record, RecordKey},
    refs::{RefCounts, rows::row as row_of_ref},
    releases::ReleaseSet,
};
use weir_proto::cluster::RefRow;

use super::{
    BackupRef, Head, LineId, LineIndex, LineSelector, ReleaseTable, SavedRecord,
    file::{End, hex},
    seal::Signature,
};

const REMOVALS_PER_LINE: usize = 1_000;

/// Writer of a backup. It writes each line separately, so `W` should be buffered.
pub struct Writer<W> {
    out: W,
    sum: Sha256,
    counts: RefCounts,
    /// Id of the archive that the backup's head names, if any.
    archive: Option<u32>,
    releases: ReleaseTable,
    /// The number of releases whose lines have been written.
    written_releases: usize,
    /// Maps the number of each release in the cluster to its position in the backup.
    positions: BTreeMap<u64, u32>,
    /// Selects the lines of a backup in the bucket. Without it, all are written.
    pub(crate) selector: Option<LineSelector>,
    /// A hash of each release, by its number in the cluster.
    release_hashes: HashMap<u64, u64>,
}

impl<W: Write> Writer<W> {
    pub fn begin(out: W, head: &Head) -> anyhow::Result<Self> {
        let mut writer = Self {
            out,
            sum: Sha256::new(),
            counts: RefCounts::default(),
            archive: head.archive.as_ref().map(|config| config.id.0),

            releases: ReleaseTable::default(),
            written_releases: 0,
            positions: BTreeMap::new(),
            selector: None,
            release_hashes: HashMap::new(),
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
        if let Some(selector) = &mut self.selector {
            let mut releases = 0_u64;
            for number in numbers.iter() {
                let hash = match self.release_hashes.entry(number) {
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(new) => *new.insert(
                        LineId::of_text(&rmp_serde::to_vec_named(&look_up(number))?).short(),
                    ),
                };
                releases = releases.wrapping_add(hash);
            }
            let content = rmp_serde::to_vec_named(&(&key, &found, releases))?;
            if !selector.selects(LineId::of_ref(&key)?, &content) {
                return Ok(());
            }
        }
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
            (RecordKey::Block(key, target), Record::Block(block)) => {
                self.record(&SavedRecord::Block { key, target, block })
            }
            (RecordKey::Entry(lane, _), Record::Entry(entry)) => {
                self.record(&SavedRecord::History { lane, entry })
            }
            (_, Record::HistoryIndex(index)) => {
                for (lane, bounds) in index.lanes {
                    if let Some(until) = bounds.discarded_until {
                        self.record(&SavedRecord::Discarded { lane, until })?;
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn record(&mut self, record: &SavedRecord) -> anyhow::Result<()> {
        let text = serde_json::to_vec(record)?;
        if self
            .selector
            .as_mut()
            .is_none_or(|selector| selector.selects(LineId::of_text(&text), &text))
        {
            self.line(record)
        } else {
            Ok(())
        }
    }

    /// Writes the removals of an increment after all other lines, and returns the index for the
    /// next.
    pub(crate) fn add_removals(&mut self) -> anyhow::Result<LineIndex> {
        let (index, removals) = self.selector.take().unwrap_or_default().finish();
        for ids in removals.chunks(REMOVALS_PER_LINE) {
            self.line(&SavedRecord::Removed(ids.to_vec()))?;
        }
        Ok(index)
    }

    /// Returns the totals of the refs written so far.
    pub fn counts(&self) -> RefCounts {
        self.counts
    }

    pub(crate) fn out(&mut self) -> &mut W {
        &mut self.out
    }

    /// Writes the last line. With a key, the backup is signed under the name of its object, which
    /// is empty for a file.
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
        positions.extend(self.releases.take_pins(&mut row)?);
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
