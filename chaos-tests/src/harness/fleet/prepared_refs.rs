//! Prepared snapshots, which give a fleet millions of refs in seconds. Pushing them would take many
//! minutes.
//!
//! The first node writes a snapshot with one ref. That ref is then duplicated in the file under
//! other URIs, following the layout in docs/formats.md.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{BufWriter, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;

use super::Fleet;
use crate::{
    harness::wait::until,
    workloads::{client::BlockingClient, load::content::Digest},
};

/// The blob that all prepared refs point to.
pub const PREPARED_BLOB: Bytes = Bytes::from_static(b"the blob of all prepared refs");

/// Sizes of a snapshot's prefix before the first frame, and of a frame's header.
const PREFIX_BYTES: usize = 12;
const FRAME_HEAD_BYTES: usize = 8;
const REFS_PER_FRAME: usize = 256;

/// MessagePack markers of an array with one element, and of an array with a 16-bit length.
const ARRAY_OF_ONE: u8 = 0x91;
const ARRAY_16: u8 = 0xdc;

/// Timeout that only catches hangs.
const TIMEOUT: Duration = Duration::from_secs(1_800);

/// Returns the URI of a prepared ref. All such URIs have the same length, and sort by number.
#[must_use]
pub fn prepared_uri(number: usize) -> String {
    let key = (number as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    format!("urn:fdc:example:artifact:project/element-{number:09}/{key:032x}{key:032x}")
}

impl Fleet {
    /// Gives the first node, which must be alone and have no refs, `options.refs` refs. This takes
    /// at most three times `raft.snapshot_entries` pushes.
    pub(super) fn prepare_refs(&mut self) -> Result<()> {
        let data = self.node(0).data_outside();
        let inside = self.enter()?;
        let client = BlockingClient::of(self.node(0))?;
        let digest = client.upload(PREPARED_BLOB)?;
        // The log is truncated by the second snapshot, so no node can join from the log alone.
        let mut seen = BTreeSet::new();
        while seen.len() < 2 {
            client.push(&prepared_uri(0), digest)?;
            seen.extend(newest_snapshot(&data)?);
        }
        drop((client, inside));
        self.stop(0)?;
        let snapshot = newest_snapshot(&data)?.context("the snapshot is gone")?;
        repeat_ref(&snapshot, self.options.refs)?;
        fs::remove_dir_all(data.join("state"))?;
        self.start_node(0)?;
        self.wait_prepared_refs(0)
    }

    /// Makes `options.earlier_pushes` sequential pushes, all to the same ref.
    pub(super) fn push_earlier(&self) -> Result<()> {
        let pushes = self.options.earlier_pushes;
        self.trial().step(format!("{pushes} earlier pushes"));
        let _inside = self.enter()?;
        let client = BlockingClient::of(self.node(0))?;
        let digest = client.upload(PREPARED_BLOB)?;
        Ok((0..pushes).try_for_each(|_| client.push(&prepared_uri(0), digest))?)
    }

    /// Waits until a node serves refs, and checks a sample of about 100 prepared refs.
    pub fn wait_prepared_refs(&self, number: usize) -> Result<()> {
        let _inside = self.enter()?;
        let client = BlockingClient::of(self.node(number))?;
        let refs = self.options.refs;
        for uri in (0..refs).rev().step_by(refs / 100 + 1).map(prepared_uri) {
            let found = until(&uri, TIMEOUT, || match client.fetch(&uri) {
                Err(rejection) if rejection.is_absence() => Err(rejection.into()),
                response => Ok(response.ok()),
            })?;
            ensure!(
                found == Digest::of(&PREPARED_BLOB),
                "{uri} points to {found}"
            );
        }
        Ok(())
    }
}

fn newest_snapshot(data: &Path) -> Result<Option<PathBuf>> {
    let paths = fs::read_dir(data.join("raft/snapshots"))?
        .flatten()
        .map(|file| file.path());
    Ok(paths
        .filter(|path| path.extension().is_some_and(|end| end == "snapshot"))
        .max())
}

/// Rewrites a snapshot that has one ref so that it has `count` refs.
fn repeat_ref(snapshot: &Path, count: usize) -> Result<()> {
    let old = fs::read(snapshot)?;
    let refs_at = PREFIX_BYTES + FRAME_HEAD_BYTES + frame(&old[PREFIX_BYTES..])?.len();
    let refs = frame(&old[refs_at..])?;
    let [version, ARRAY_OF_ONE, row @ ..] = refs else {
        anyhow::bail!("the snapshot does not have exactly one ref");
    };
    let uri = prepared_uri(0);
    let uri_at = row
        .windows(uri.len())
        .position(|text| text == uri.as_bytes());
    let uri_at = uri_at.context("the snapshot has an unexpected ref")?;

    let mut file = BufWriter::new(File::create(snapshot)?);
    file.write_all(&old[..refs_at])?;
    for first in (0..count).step_by(REFS_PER_FRAME) {
        let numbers = first..count.min(first + REFS_PER_FRAME);
        let mut content = [[*version, ARRAY_16], (numbers.len() as u16).to_be_bytes()].concat();
        for number in numbers {
            content.extend_from_slice(&row[..uri_at]);
            content.extend_from_slice(prepared_uri(number).as_bytes());
            content.extend_from_slice(&row[uri_at + uri.len()..]);
        }
        write_frame(&mut file, &content)?;
    }
    // The records and the end marker follow the refs.
    file.write_all(&old[refs_at + FRAME_HEAD_BYTES + refs.len()..])?;
    Ok(file.into_inner()?.sync_all()?)
}

/// Returns the content of the frame at the start of these bytes.
fn frame(bytes: &[u8]) -> Result<&[u8]> {
    let len = u32::from_le_bytes(*bytes.first_chunk().context("no frame")?) as usize;
    bytes
        .get(FRAME_HEAD_BYTES..FRAME_HEAD_BYTES + len)
        .context("the frame is truncated")
}

fn write_frame(file: &mut impl Write, content: &[u8]) -> Result<()> {
    file.write_all(&(content.len() as u32).to_le_bytes())?;
    file.write_all(&crc32c::crc32c(content).to_le_bytes())?;
    Ok(file.write_all(content)?)
}
