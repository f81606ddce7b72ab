//! `weir ref export`: writes refs and all their blobs to files.
//!
//! ```text
//! DIR/cas/objects/XX/REST   a blob, by its hash, as buildbox-casd has it
//! DIR/refs.jsonl            a ref a line, as in a backup
//! ```
//!
//! A ref is added to the list only after all its blobs are on the disk. So an interrupted export is
//! usable, and the next run continues it. One sync of the file system covers a whole group of refs.
//! A file that a power cut has damaged before that sync is found by its hash, and written again.

mod download;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use anyhow::{Context, ensure};
use futures::{StreamExt, stream};
use serde_json::json;
use tokio::time::timeout;
use weir_archive::backup_format::BackupRef;
use weir_core::{Digest, blob::batches_by_size, types::units::display::bytes_text};
use weir_proto::cluster::RefRow;

use self::download::{Downloader, Outcome};
use super::selection::{OnEmpty, Selection};
use crate::cli::shared::{
    blob_directory::{BlobDirectory, REFS, SavedRef, name_of, read_refs},
    errors::explain,
    terminal::ProgressLine,
};

/// Limits on the blobs of one read request, and the number of concurrent requests.
const BATCH_BLOBS: usize = 1_000;
const BATCH_BYTES: u64 = 32 << 20;
const MAX_CONCURRENT_BATCHES: usize = 4;

/// Maximum number of refs that are downloaded together, and added to the list after one sync.
const GROUP_REFS: usize = 256;

/// Interval at which the progress is shown while no request finishes.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Copies the selected refs into a directory.
pub(crate) async fn run(dir: &Path, selection: &Selection, empty: OnEmpty) -> anyhow::Result<()> {
    let mut tally = selection.begin(false).await?;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let mut admin = selection.node.admin().await?;
    let mut rows = Vec::new();
    let mut listed = tally.list(&mut admin).await?;
    while let Some(row) = tally.next(&mut listed).await? {
        rows.push(row);
    }
    let mut export = Export {
        dir: dir.to_owned(),
        list: open_list(dir)?,
        refs: read_refs(dir)?,
        downloader: Downloader {
            admin,
            objects: BlobDirectory::of_cache(dir),
            handled_bytes: Arc::default(),
        },
        intact: HashSet::new(),
        failed: HashMap::new(),
        progress: ProgressLine::default(),
        total_bytes: 0,
        new_refs: 0,
        blobs: 0,
        bytes: 0,
    };
    export.measure(&rows).await?;
    let mut left_out = Vec::new();
    for group in rows.chunks(GROUP_REFS) {
        for (RefRow { instance, uri, .. }, reason) in export.take(group).await? {
            export.progress.clear();
            tally.fail(uri, &format!("is skipped: {reason}"));
            left_out.push(json!({"instance": instance, "uri": uri, "why": reason}));
        }
    }
    export.progress.clear();
    export.finish()?;
    let document = json!({
        "selected_refs": tally.selected,
        "new_refs": export.new_refs,
        "new_blobs": export.blobs,
        "new_bytes": export.bytes,
        "left_out": left_out,
    });
    selection.output.report(export.text(), &document);
    tally.finish(empty)
}

/// Opens the list of refs for appending, and removes an incomplete last line.
fn open_list(dir: &Path) -> io::Result<File> {
    let path = dir.join(REFS);
    let list = File::options().create(true).append(true).open(&path)?;
    let last = fs::read(path)?.iter().rposition(|byte| *byte == b'\n');
    list.set_len(last.map_or(0, |at| at as u64 + 1))?;
    Ok(list)
}

/// Returns a ref as the list has it, and what is needed to compute its closure.
fn saved(row: &RefRow) -> anyhow::Result<(BackupRef, SavedRef)> {
    ensure!(!row.index_only, "its blobs are on other servers");
    let found = BackupRef::from(row.clone());
    SavedRef::exported(&found).map(|saved| (found, saved))
}

struct Export {
    dir: PathBuf,
    list: File,
    refs: BTreeMap<String, BackupRef>,
    downloader: Downloader,
    /// Blobs whose files this run has written or verified.
    intact: HashSet<Digest>,
    /// Blobs that cannot be exported, each with the reason.
    failed: HashMap<Digest, String>,
    progress: ProgressLine,
    /// The size of the distinct blobs of all refs, or 0 until it is known.
    total_bytes: u64,
    new_refs: u64,
    blobs: u64,
    bytes: u64,
}

impl Export {
    fn text(&self) -> String {
        format!(
            "{} refs, {} blobs ({}) are new",
            self.new_refs,
            self.blobs,
            bytes_text(self.bytes)
        )
    }

    /// Downloads the manifests of all refs, and determines the size of the export from them.
    async fn measure(&mut self, rows: &[RefRow]) -> anyhow::Result<()> {
        let refs = || rows.iter().filter_map(|row| Some(saved(row).ok()?.1));
        self.fetch(refs().filter_map(|saved| saved.manifest).collect())
            .await?;
        let mut blobs = HashSet::new();
        for saved in refs() {
            // An error recurs when the ref is exported, and is reported then.
            let closure = self.downloader.objects.closure(&saved);
            blobs.extend(closure.unwrap_or_default().needed);
        }
        self.total_bytes = blobs
            .iter()
            .fold(0, |sum, digest| digest.size.saturating_add(sum));
        Ok(())
    }

    /// Exports a group of refs. Returns those that have failed, each with the reason.
    async fn take<'a>(&mut self, rows: &'a [RefRow]) -> anyhow::Result<Vec<(&'a RefRow, String)>> {
        let mut open = Vec::from_iter(rows);
        let mut complete = Vec::new();
        let mut failed = Vec::new();
        // Each round can read the directories that the previous round has fetched. The manifest
        // alone is not enough, because it omits blobs that were absent at the push.
        while !open.is_empty() {
            let mut wanted = BTreeSet::new();
            for row in std::mem::take(&mut open) {
                match self.missing(row) {
                    Ok((found, blobs)) if blobs.is_empty() => complete.push(found),
                    Ok((_, blobs)) => {
                        wanted.extend(blobs);
                        open.push(row);
                    }
                    Err(reason) => failed.push((row, reason)),
                }
            }
            self.fetch(wanted).await?;
        }
        let synced = rustix::fs::syncfs(&self.list);
        synced.with_context(|| format!("cannot sync {}", self.dir.display()))?;
        complete
            .into_iter()
            .try_for_each(|backup_ref| self.add(backup_ref))?;
        Ok(failed)
    }

    /// Returns a ref with the blobs that it is known to miss, or the reason why it has failed.
    fn missing(&self, row: &RefRow) -> Result<(BackupRef, Vec<Digest>), String> {
        let (found, saved) = saved(row).map_err(|error| explain(&error))?;
        let closure = self.downloader.objects.closure(&saved);
        let mut needed = closure.map_err(|error| explain(&error))?.needed;
        needed.retain(|blob| !self.intact.contains(blob));
        match needed.iter().find_map(|blob| self.failed.get(blob)) {
            Some(reason) => Err(reason.clone()),
            None => Ok((found, needed)),
        }
    }

    /// Appends a ref to the list. If a ref has several lines, the last one counts.
    fn add(&mut self, found: BackupRef) -> anyhow::Result<()> {
        let line = serde_json::to_string(&found)? + "\n";
        self.list.write_all(line.as_bytes())?;
        let name = name_of(&found);
        self.new_refs += u64::from(self.refs.insert(name, found).is_none());
        Ok(())
    }

    /// Downloads blobs. Each request ends at its first failure, and leaves its other blobs missing.
    async fn fetch(&mut self, blobs: BTreeSet<Digest>) -> anyhow::Result<()> {
        let blobs = Vec::from_iter(blobs);
        let downloader = self.downloader.clone();
        let batches = batches_by_size(&blobs, BATCH_BYTES)
            .into_iter()
            .flat_map(|digests| digests.chunks(BATCH_BLOBS));
        let downloads = batches.map(|batch| downloader.clone().download(batch.to_vec()));
        let mut downloads = stream::iter(downloads).buffer_unordered(MAX_CONCURRENT_BATCHES);
        loop {
            match timeout(PROGRESS_INTERVAL, downloads.next()).await {
                Ok(Some(outcomes)) => outcomes?
                    .into_iter()
                    .for_each(|outcome| self.record(outcome)),
                Ok(None) => return Ok(()),
                Err(_) => {}
            }
            let done = downloader.handled_bytes.load(Relaxed);
            let total = self.total_bytes;
            if done < total {
                let text = format!("exported {} of {}", bytes_text(done), bytes_text(total));
                self.progress.show_part(&text, done, total);
            }
        }
    }

    fn record(&mut self, (blob, outcome): (Digest, Outcome)) {
        match outcome {
            Outcome::Present => drop(self.intact.insert(blob)),
            Outcome::Written => {
                self.intact.insert(blob);
                self.blobs += 1;
                self.bytes += blob.size;
            }
            Outcome::Failed(reason) => drop(self.failed.insert(blob, reason)),
        }
    }

    /// Rewrites the list with one line per ref.
    fn finish(&self) -> anyhow::Result<()> {
        let temporary = self.dir.join("refs.part");
        let mut file = BufWriter::new(File::create(&temporary)?);
        for found in self.refs.values() {
            serde_json::to_writer(&mut file, found)?;
            file.write_all(b"\n")?;
        }
        file.into_inner()?.sync_all()?;
        fs::rename(temporary, self.dir.join(REFS))?;
        Ok(File::open(&self.dir)?.sync_all()?)
    }
}
