//! A backup in local files, which a restore reads several times. An increment and its bases read
//! like one full backup.

use std::{fs::File, io::Seek, mem};

use super::{
    LineId, Overlay, ReleaseTable, SavedRecord, SavedRef, Summary,
    file::{Line, lines, parse_line, scan},
};

/// A backup whose checksum has been verified. Its seal says whether it is authentic.
pub struct Verified {
    pub summary: Summary,
    /// The backup's file, followed by those of its bases.
    parts: Vec<Part>,
    overlay: Overlay,
}

struct Part {
    file: File,
    /// The number of lines between the first and the last.
    lines: usize,
    refs: usize,
    /// The position in the summary of each release of this file, unless they are the same.
    positions: Option<Vec<u32>>,
}

impl Verified {
    pub fn read(mut file: File) -> anyhow::Result<Self> {
        file.rewind()?;
        let summary = scan(&file, |_, _| Ok(()))?;
        let lines = summary.lines;
        let refs = summary.count.try_into()?;
        let parts = vec![Part {
            file,
            lines,
            refs,
            positions: None,
        }];
        Ok(Self {
            summary,
            parts,
            overlay: Overlay::default(),
        })
    }

    /// Adds the refs and records that an increment inherits from these backups, newest first. The
    /// head stays that of the increment.
    pub fn with_bases(mut self, bases: Vec<Self>) -> anyhow::Result<Self> {
        if bases.is_empty() {
            return Ok(self);
        }
        let mut tables = vec![mem::take(&mut self.summary.releases)];
        self.overlay.add(0, mem::take(&mut self.summary.overrides));
        for base in bases {
            self.overlay.add(self.parts.len(), base.summary.overrides);
            self.parts.extend(base.parts);
            tables.push(base.summary.releases);
        }
        for (part, table) in self.parts.iter_mut().zip(tables) {
            let positions = table
                .pins()
                .iter()
                .map(|pin| self.summary.releases.intern(pin.clone()));
            part.positions = Some(positions.collect::<Result<_, _>>()?);
        }
        let count = self
            .refs()?
            .try_fold(0, |count, result| result.map(|_| count + 1))?;
        self.summary.count = count;
        Ok(self)
    }

    /// Returns an iterator over the backup's refs. Only one iterator of a backup can be in use at a
    /// time.
    pub fn refs(&self) -> anyhow::Result<impl Iterator<Item = anyhow::Result<SavedRef>>> {
        let of_part = move |(depth, part): (usize, _)| {
            let refs = Part::body(part).filter_map(|line| match line {
                Ok((_, Line::Ref(saved))) => Some(Ok(*saved)),
                other => other.err().map(Err),
            });
            refs.take(part.refs).filter_map(move |saved| {
                saved
                    .and_then(|saved| self.inherit(depth, saved))
                    .transpose()
            })
        };
        Ok(self.parts.iter().enumerate().rev().flat_map(of_part))
    }

    /// Returns an iterator over the backup's blocks, and then its history.
    pub fn records(&self) -> anyhow::Result<impl Iterator<Item = anyhow::Result<SavedRecord>>> {
        let of_kind = move |blocks: bool| {
            self.parts
                .iter()
                .enumerate()
                .rev()
                .flat_map(move |(depth, part)| {
                    part.body().filter_map(move |line| match line {
                        Ok((_, Line::Record(SavedRecord::Removed(_)))) => None,
                        Ok((text, Line::Record(record))) => {
                            let is_hidden =
                                self.overlay.hides(depth, LineId::of_text(text.as_bytes()));
                            let is_block = matches!(record, SavedRecord::Block { .. });
                            (is_block == blocks && !is_hidden).then_some(Ok(record))
                        }
                        other => other.err().map(Err),
                    })
                })
        };
        Ok([true, false].into_iter().flat_map(of_kind))
    }

    /// Returns a ref of the part at `depth`, unless a newer part overrides it.
    fn inherit(&self, depth: usize, mut saved: SavedRef) -> anyhow::Result<Option<SavedRef>> {
        if let Some(positions) = &self.parts[depth].positions {
            if self.overlay.hides(depth, saved.id()?) {
                return Ok(None);
            }
            let own = saved
                .releases
                .iter()
                .filter_map(|at| positions.get(at as usize));
            saved.releases = Vec::from_iter(own.copied()).into();
        }
        Ok(Some(saved))
    }
}

impl Part {
    /// Reads the file from its start, and returns each line of the body as text and parsed.
    fn body(&self) -> impl Iterator<Item = anyhow::Result<(String, Line)>> {
        let (lines, error) = match (&self.file).rewind().and_then(|()| lines(&self.file)) {
            Ok(lines) => (Some(lines.skip(1).take(self.lines)), None),
            Err(error) => (None, Some(Err(error.into()))),
        };
        let mut releases = ReleaseTable::default();
        lines.into_iter().flatten().chain(error).map(move |text| {
            let text = text?;
            parse_line(&text, &mut releases).map(|line| (text, line))
        })
    }
}
