//! Reads and verifies backups, a line at a time.

use std::{
    io::{self, BufRead, BufReader, Read},
    mem,
};

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest, Sha256};
use weir_metadata::{Pin, PinId};
use weir_proto::cluster::RefRow;

use super::{
    BackupRef, Head, INCREMENT_VERSION, INLINE_PINS_VERSION, ReleaseTable, SavedRecord, SavedRef,
    Seal,
    increment::{LineId, Overrides},
    seal::Signature,
};

/// Maximum length of a line. The longest is the first, which takes a few MiB with both sets of
/// rules and 1,024 nodes.
const MAX_LINE_BYTES: u64 = 16 << 20;

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

#[derive(Serialize, Deserialize)]
pub(super) struct End {
    pub(super) refs: u64,
    /// SHA-256 of all lines before this one.
    pub(super) sha256: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) signature: Option<Signature>,
}

/// Summary of a backup that has been read to its end.
pub struct Summary {
    pub head: Head,
    /// Number of refs in the backup.
    pub count: u64,
    pub releases: ReleaseTable,
    pub seal: Seal,
    /// The number of lines between the first and the last.
    pub(super) lines: usize,
    pub(crate) overrides: Overrides,
}

/// A line of a backup's body, which is any line except the first and the last.
pub(super) enum Line {
    Ref(Box<SavedRef>),
    Record(SavedRecord),
    Release,
}

/// Parses a line, and adds the releases that it introduces to the table.
pub(super) fn parse_line(line: &str, table: &mut ReleaseTable) -> anyhow::Result<Line> {
    match serde_json::from_str(line) {
        Ok(SavedRecord::Release {
            name,
            owner,
            until,
            note,
        }) => {
            table.push((PinId { name, owner }, Pin { until, note }))?;
            Ok(Line::Release)
        }
        Ok(record) => Ok(Line::Record(record)),
        Err(_) => {
            let mut saved: BackupRef = parse(line)?;
            let mut releases = mem::take(&mut saved.releases);
            ensure!(releases.fit(table), "a ref names an unknown release");
            let mut row = RefRow::from(saved);
            let mut inline = table.take_pins(&mut row)?;
            if !inline.is_empty() {
                inline.extend(releases.iter());
                releases = inline.into();
            }
            Ok(Line::Ref(Box::new(SavedRef { row, releases })))
        }
    }
}

/// Reads a whole backup, and calls `visit` for each ref. The refs are valid only if this function
/// returns `Ok`.
pub(crate) fn scan(
    source: impl Read,
    mut visit: impl FnMut(SavedRef, &ReleaseTable) -> anyhow::Result<()>,
) -> anyhow::Result<Summary> {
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
        (INLINE_PINS_VERSION..=INCREMENT_VERSION).contains(&weir_backup),
        "it has version {weir_backup}, and this weir reads versions up to {INCREMENT_VERSION}"
    );
    let mut sum = Sha256::new().chain_update(head).chain_update("\n");
    let mut count = 0;
    let mut releases = ReleaseTable::default();
    let mut body_lines = 0;
    let is_increment = weir_backup == INCREMENT_VERSION;
    let mut overrides = Overrides::default();
    let end: End = loop {
        let Some(line) = lines.next().transpose().context("it is damaged")? else {
            bail!("its end is missing");
        };
        match parse_line(&line, &mut releases) {
            Ok(Line::Ref(saved)) => {
                if is_increment {
                    overrides.written.push(saved.id()?);
                }
                visit(*saved, &releases)?;
                count += 1;
            }
            Ok(Line::Record(SavedRecord::Removed(ids))) => overrides.removed.extend(ids),
            Ok(Line::Record(_)) if is_increment => {
                overrides.written.push(LineId::of_text(line.as_bytes()))
            }
            Ok(_) => {}
            Err(error) => {
                let damaged =
                    |_| error.context(format!("it is damaged in line {}", body_lines + 2));
                break parse(&line).map_err(damaged)?;
            }
        }
        sum.update(&line);
        sum.update("\n");
        body_lines += 1;
    };
    ensure!(end.refs == count && end.sha256 == hex(sum), "it is damaged");
    let head: Head = parse(head)?;
    ensure!(
        head.base.is_some() == is_increment,
        "its version {weir_backup} does not match its content"
    );
    if let Some(trust) = &head.trust {
        trust.check().map_err(anyhow::Error::msg)?;
    }
    let checksum = end.sha256;
    let seal = match end.signature {
        Some(signature) => signature.verify(&checksum),
        None if weir_backup == INLINE_PINS_VERSION => Seal::Unsigned { checksum },
        None => Seal::Absent,
    };
    Ok(Summary {
        head,
        count,
        releases,
        seal,
        lines: body_lines,
        overrides,
    })
}

/// Returns the lines of a text that may be zstd-compressed, without line terminators.
pub(super) fn lines<'a>(
    mut source: impl Read + 'a,
) -> io::Result<impl Iterator<Item = anyhow::Result<String>> + 'a> {
    let mut start = Vec::new();
    let magic_len = ZSTD_MAGIC.len() as u64;
    source.by_ref().take(magic_len).read_to_end(&mut start)?;
    let is_compressed = start == ZSTD_MAGIC;
    let source = io::Cursor::new(start).chain(source);
    let text: Box<dyn Read + 'a> = if is_compressed {
        Box::new(zstd::Decoder::new(source)?)
    } else {
        Box::new(source)
    };
    let mut reader = BufReader::new(text);
    let mut next = move || {
        let mut line = String::new();
        let read = reader.by_ref().take(MAX_LINE_BYTES).read_line(&mut line)? as u64;
        ensure!(
            read < MAX_LINE_BYTES,
            "a line is longer than {MAX_LINE_BYTES} bytes"
        );
        line.truncate(line.trim_end_matches(['\r', '\n']).len());
        Ok((read > 0).then_some(line))
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}

fn parse<T: DeserializeOwned>(line: &str) -> anyhow::Result<T> {
    Ok(serde_json::from_str(line)?)
}

pub(super) fn hex(sum: Sha256) -> String {
    let sum: [u8; 32] = sum.finalize().into();
    sum.map(|byte| format!("{byte:02x}")).concat()
}

#[cfg(test)]
mod tests {
    use weir_core::ClusterId;
    use weir_metadata::ClusterState;

    use super::*;
    use crate::backup_format::Writer;

    #[test]
    fn a_cluster_without_upstreams_or_an_archive_saves_no_fields_for_them() {
        let head = Head::of(ClusterId(1), &ClusterState::default(), 1);
        let mut writer = Writer::begin(Vec::new(), &head).unwrap();
        let of_removed_archive = RefRow {
            archive: 7,
            ..RefRow::default()
        };
        writer.add(of_removed_archive).unwrap();
        let text = String::from_utf8(writer.finish(None, "").unwrap()).unwrap();
        assert_eq!(scan(text.as_bytes(), |_, _| Ok(())).unwrap().count, 1);
        for field in ["\"upstreams\"", "\"archive\""] {
            assert!(!text.contains(field), "{field} in {text}");
        }
    }
}
