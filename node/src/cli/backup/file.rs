//! The backup file: a JSON document a line. [`Head`], a [`BackupRef`] for each ref, and a last line
//! with their number and checksum. Its version is raised when an older program could read it
//! wrongly.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write},
    path::Path,
};

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest, Sha256};
use weir_cluster::raft::recovery::RefCounts;
use weir_proto::cluster::{NamedPin, Pin, RefRow};

use crate::cli::terminal::ProgressLine;

pub(super) const VERSION: u32 = 1;

/// Longest line. The first, with both sets of rules and 1,024 nodes, has a few MiB at most.
const LINE_BYTES: u64 = 16 << 20;

/// Refs between two lines of progress.
const STEP: u64 = 1_000;

/// The name of standard input and standard output.
pub(super) const STANDARD: &str = "-";

#[derive(Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) weir_backup: u32,
    pub(super) cluster: String,
    /// Unix second; 0 in files of earlier versions.
    #[serde(default)]
    pub(super) taken_at: u64,
    /// `true` if no majority has confirmed that the state was current then.
    #[serde(default)]
    pub(super) stale: bool,
    pub(super) settings: BTreeMap<String, String>,
    /// The access rules.
    pub(super) access: String,
    /// The retention rules.
    #[serde(default)]
    pub(super) retention: String,
    pub(super) nodes: Vec<BackupNode>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) purges: Vec<BackupPurge>,
}

/// A purged blob, by its hash under each digest function.
#[derive(Serialize, Deserialize)]
pub(super) struct BackupPurge {
    pub(super) hashes: Vec<String>,
    /// Unix second.
    pub(super) at: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct BackupNode {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) zone: String,
    pub(super) host: String,
    pub(super) weight: u32,
}

/// A ref, with the fields of [`RefRow`].
#[derive(Serialize, Deserialize)]
pub(in crate::cli) struct BackupRef {
    pub(in crate::cli) kind: String,
    pub(in crate::cli) instance: String,
    pub(in crate::cli) uri: String,
    pub(in crate::cli) qualifiers: Vec<String>,
    pub(in crate::cli) blob: String,
    pub(in crate::cli) manifest: String,
    index_only: bool,
    pub(in crate::cli) expire_at: u64,
    pushed_at: u64,
    pushed_by: String,
    /// The pin that ends last. It is all that a program without named pins restores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::cli) pin: Option<BackupPin>,
    /// All pins, if any has a name or an owner.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pins: Vec<BackupNamedPin>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    without: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(in crate::cli) struct BackupPin {
    until: u64,
    note: String,
}

#[derive(Serialize, Deserialize)]
struct BackupNamedPin {
    name: String,
    owner: String,
    until: u64,
    note: String,
}

#[derive(Serialize, Deserialize)]
struct End {
    refs: u64,
    /// SHA-256 of all lines before this one.
    sha256: String,
}

/// Writer of a backup.
pub(super) struct Writer<'a> {
    out: BufWriter<&'a mut dyn Write>,
    sum: Sha256,
    counts: RefCounts,
    progress: ProgressLine,
}

impl<'a> Writer<'a> {
    pub(super) fn begin(out: &'a mut dyn Write, head: &Head) -> anyhow::Result<Self> {
        let mut writer = Self {
            out: BufWriter::new(out),
            sum: Sha256::new(),
            counts: RefCounts::default(),
            progress: ProgressLine::default(),
        };
        writer.line(head)?;
        Ok(writer)
    }

    pub(super) fn add(&mut self, row: RefRow) -> anyhow::Result<()> {
        self.counts.add(row.pushed_at, row.pin.is_some());
        if self.counts.refs.is_multiple_of(STEP) {
            self.progress.show(&format!("{} refs", self.counts.refs));
        }
        self.line(&BackupRef::from(row))
    }

    pub(super) fn finish(mut self) -> anyhow::Result<RefCounts> {
        self.progress.end();
        let (refs, sha256) = (self.counts.refs, hex(self.sum.clone()));
        self.line(&End { refs, sha256 })?;
        self.out.flush().context("cannot write the backup")?;
        Ok(self.counts)
    }

    fn line(&mut self, line: &impl Serialize) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec(line)?;
        text.push(b'\n');
        self.sum.update(&text);
        self.out.write_all(&text).context("cannot write the backup")
    }
}

/// A backup that has been verified as a whole.
pub(super) struct Verified {
    pub(super) head: Head,
    pub(super) count: u64,
    file: File,
}

impl Verified {
    /// Reads a file, or standard input for `-`.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let name = match path == STANDARD {
            true => "standard input".to_owned(),
            false => path.display().to_string(),
        };
        seekable(path).and_then(Self::verify).context(name)
    }

    fn verify(file: File) -> anyhow::Result<Self> {
        #[derive(Deserialize)]
        struct AnyVersion {
            weir_backup: u32,
        }
        const NO_BACKUP: &str = "it is not a backup (decompress a compressed one first)";
        let mut lines = lines(&file)?;
        let head = lines.next().context("it is empty")?.context(NO_BACKUP)?;
        let head = head.trim_start_matches('\u{feff}');
        let AnyVersion { weir_backup } = parse(head).context(NO_BACKUP)?;
        ensure!(
            weir_backup == VERSION,
            "it has version {weir_backup}, and this weir reads version {VERSION}"
        );
        let (mut sum, mut count) = (Sha256::new().chain_update(head).chain_update("\n"), 0);
        let end: End = loop {
            let Some(line) = lines.next().transpose()? else {
                bail!("its end is missing");
            };
            if let Err(error) = parse::<BackupRef>(&line) {
                let damaged = |_| error.context(format!("it is damaged in line {}", count + 2));
                break parse(&line).map_err(damaged)?;
            }
            sum.update(&line);
            sum.update("\n");
            count += 1;
        };
        ensure!(end.refs == count && end.sha256 == hex(sum), "it is damaged");
        drop(lines);
        let head = parse(head)?;
        Ok(Self { head, count, file })
    }

    /// The refs, from the first on.
    pub(super) fn refs(&self) -> anyhow::Result<impl Iterator<Item = anyhow::Result<RefRow>>> {
        let lines = lines(&self.file)?.skip(1).take(self.count.try_into()?);
        Ok(lines.map(|line| Ok(parse::<BackupRef>(&line?)?.into())))
    }
}

/// Opens a file, or copies a pipe to a temporary one: it is read more than once.
fn seekable(path: &Path) -> anyhow::Result<File> {
    let mut pipe: Box<dyn Read> = if path == STANDARD {
        Box::new(io::stdin())
    } else {
        let file = File::open(path)?;
        if file.metadata()?.is_file() {
            return Ok(file);
        }
        Box::new(file)
    };
    let copying = tempfile::tempfile().and_then(|mut copy| {
        io::copy(&mut pipe, &mut copy)?;
        Ok(copy)
    });
    copying.context("cannot copy it to a temporary file (TMPDIR)")
}

/// The lines of a file from its beginning, without their line ends.
fn lines(mut file: &File) -> io::Result<impl Iterator<Item = anyhow::Result<String>>> {
    file.rewind()?;
    let mut reader = BufReader::new(file);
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

impl From<RefRow> for BackupRef {
    fn from(row: RefRow) -> Self {
        let pins = row.pins.into_iter().map(|pin| BackupNamedPin {
            name: pin.name,
            owner: pin.owner,
            until: pin.until,
            note: pin.note,
        });
        Self {
            kind: row.kind,
            instance: row.instance,
            uri: row.uri,
            qualifiers: row.qualifiers,
            blob: row.blob,
            manifest: row.manifest,
            index_only: row.index_only,
            expire_at: row.expire_at,
            pushed_at: row.pushed_at,
            pushed_by: row.pushed_by,
            pin: row.pin.map(|Pin { until, note }| BackupPin { until, note }),
            pins: pins.collect(),
            without: row.without,
        }
    }
}

impl From<BackupRef> for RefRow {
    fn from(row: BackupRef) -> Self {
        let pins = row.pins.into_iter().map(|pin| NamedPin {
            name: pin.name,
            owner: pin.owner,
            until: pin.until,
            note: pin.note,
        });
        Self {
            kind: row.kind,
            instance: row.instance,
            uri: row.uri,
            qualifiers: row.qualifiers,
            blob: row.blob,
            manifest: row.manifest,
            index_only: row.index_only,
            expire_at: row.expire_at,
            pushed_at: row.pushed_at,
            pushed_by: row.pushed_by,
            pin: row.pin.map(|BackupPin { until, note }| Pin { until, note }),
            pins: pins.collect(),
            without: row.without,
            ..Self::default()
        }
    }
}
