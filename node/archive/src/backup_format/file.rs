//! Writes and verifies backups, a line at a time.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Seek, Write},
};

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest, Sha256};
use weir_proto::cluster::RefRow;
use weir_state::refs::RefCounts;

use super::{BackupRef, Head, VERSION};

/// Longest line. The first, with both sets of rules and 1,024 nodes, has a few MiB at most.
const LINE_BYTES: u64 = 16 << 20;

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

#[derive(Serialize, Deserialize)]
struct End {
    refs: u64,
    /// SHA-256 of all lines before this one.
    sha256: String,
}

/// Writer of a backup. It writes each line by itself, so `W` should buffer.
pub struct Writer<W> {
    out: W,
    sum: Sha256,
    counts: RefCounts,
    /// Id of the head's archive.
    archive: Option<u32>,
}

impl<W: Write> Writer<W> {
    pub fn begin(out: W, head: &Head) -> anyhow::Result<Self> {
        let mut writer = Self {
            out,
            sum: Sha256::new(),
            counts: RefCounts::default(),
            archive: head.archive.as_ref().map(|config| config.id.0),
        };
        writer.line(head)?;
        Ok(writer)
    }

    pub fn add(&mut self, row: RefRow) -> anyhow::Result<()> {
        self.counts.add(row.pushed_at, row.pin.is_some());
        // A ref may still name an archive that was removed.
        let archive = self.archive.filter(|id| *id == row.archive);
        let mut saved = BackupRef::from(row);
        saved.archive = archive;
        self.line(&saved)
    }

    /// Totals of the refs so far.
    pub fn counts(&self) -> RefCounts {
        self.counts
    }

    pub(crate) fn out(&mut self) -> &mut W {
        &mut self.out
    }

    pub fn finish(mut self) -> anyhow::Result<W> {
        let (refs, sha256) = (self.counts.refs, hex(self.sum.clone()));
        self.line(&End { refs, sha256 })?;
        self.out.flush().context("cannot write the backup")?;
        Ok(self.out)
    }

    fn line(&mut self, line: &impl Serialize) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec(line)?;
        text.push(b'\n');
        self.sum.update(&text);
        self.out.write_all(&text).context("cannot write the backup")
    }
}

/// A backup that has been verified as a whole.
pub struct Verified {
    pub head: Head,
    pub count: u64,
    file: File,
}

impl Verified {
    pub fn read(mut file: File) -> anyhow::Result<Self> {
        file.rewind()?;
        let (head, count) = verify(&file)?;
        Ok(Self { head, count, file })
    }

    /// The refs, from the first on.
    pub fn refs(&self) -> anyhow::Result<impl Iterator<Item = anyhow::Result<RefRow>>> {
        (&self.file).rewind()?;
        let lines = lines(&self.file)?.skip(1).take(self.count.try_into()?);
        Ok(lines.map(|line| Ok(parse::<BackupRef>(&line?)?.into())))
    }
}

/// Reads a whole backup. Returns its head and the number of its refs.
fn verify(source: impl Read) -> anyhow::Result<(Head, u64)> {
    scan(source, |_| Ok(()))
}

/// As [`verify`], and passes each ref on. They count only if the result is no error.
pub(crate) fn scan(
    source: impl Read,
    mut visit: impl FnMut(RefRow) -> anyhow::Result<()>,
) -> anyhow::Result<(Head, u64)> {
    #[derive(Deserialize)]
    struct AnyVersion {
        weir_backup: u32,
    }
    const NO_BACKUP: &str = "it is not a backup (decompress it first, unless it is zstd)";
    let mut lines = lines(source)?;
    let head = lines.next().context("it is empty")?.context(NO_BACKUP)?;
    let head = head.trim_start_matches('\u{feff}');
    let AnyVersion { weir_backup } = parse(head).context(NO_BACKUP)?;
    ensure!(
        weir_backup == VERSION,
        "it has version {weir_backup}, and this weir reads version {VERSION}"
    );
    let (mut sum, mut count) = (Sha256::new().chain_update(head).chain_update("\n"), 0);
    let end: End = loop {
        let Some(line) = lines.next().transpose().context("it is damaged")? else {
            bail!("its end is missing");
        };
        match parse::<BackupRef>(&line) {
            Ok(saved) => visit(saved.into())?,
            Err(error) => {
                let damaged = |_| error.context(format!("it is damaged in line {}", count + 2));
                break parse(&line).map_err(damaged)?;
            }
        }
        sum.update(&line);
        sum.update("\n");
        count += 1;
    };
    ensure!(end.refs == count && end.sha256 == hex(sum), "it is damaged");
    Ok((parse(head)?, count))
}

/// The lines of a text that may be compressed, without their line ends.
fn lines<'a>(
    mut source: impl Read + 'a,
) -> io::Result<impl Iterator<Item = anyhow::Result<String>> + 'a> {
    let mut start = Vec::new();
    let magic_len = ZSTD_MAGIC.len() as u64;
    source.by_ref().take(magic_len).read_to_end(&mut start)?;
    let is_compressed = start == ZSTD_MAGIC;
    let source = io::Cursor::new(start).chain(source);
    let text: Box<dyn Read + 'a> = match is_compressed {
        true => Box::new(zstd::Decoder::new(source)?),
        false => Box::new(source),
    };
    let mut reader = BufReader::new(text);
    let mut next = move || {
        let mut line = String::new();
        let read = reader.by_ref().take(LINE_BYTES).read_line(&mut line)? as u64;
        ensure!(
            read < LINE_BYTES,
            "a line is longer than {LINE_BYTES} bytes"
        );
        line.truncate(line.trim_end_matches(['\r', '\n']).len());
        Ok((read > 0).then_some(line))
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}

fn parse<T: DeserializeOwned>(line: &str) -> anyhow::Result<T> {
    Ok(serde_json::from_str(line)?)
}

fn hex(sum: Sha256) -> String {
    let sum: [u8; 32] = sum.finalize().into();
    sum.map(|byte| format!("{byte:02x}")).concat()
}

#[cfg(test)]
mod tests {
    use weir_core::ClusterId;
    use weir_state::ClusterState;

    use super::*;

    #[test]
    fn a_cluster_without_upstreams_or_an_archive_saves_no_fields_for_them() {
        let head = Head::of(ClusterId(1), &ClusterState::default(), 1);
        let mut writer = Writer::begin(Vec::new(), &head).unwrap();
        let of_removed_archive = RefRow {
            archive: 7,
            ..RefRow::default()
        };
        writer.add(of_removed_archive).unwrap();
        let text = String::from_utf8(writer.finish().unwrap()).unwrap();
        assert_eq!(verify(text.as_bytes()).unwrap().1, 1);
        for field in ["\"upstreams\"", "\"archive\""] {
            assert!(!text.contains(field), "{field} in {text}");
        }
    }
}
