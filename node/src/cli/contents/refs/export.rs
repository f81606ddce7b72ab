//! `weir ref export`: writes refs and all their blobs to files.
//!
//! ```text
//! DIR/cas/objects/XX/REST   a blob, by its hash, as buildbox-casd has it
//! DIR/refs.jsonl            a ref a line, as in a backup
//! ```
//!
//! A ref is added to the list only after all its blobs are written. So an interrupted export is
//! usable, and the next run continues it.

use std::{
    collections::{BTreeMap, HashSet},
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use anyhow::{Context, bail, ensure};
use serde_json::json;
use tonic::Code;
use weir_archive::backup_format::BackupRef;
use weir_core::{
    Digest,
    blob::Frame,
    types::{hasher::Hasher, units::display::bytes_text},
};
use weir_proto::cluster::{ReadBlobsRequest, RefRow};

use super::selection::{OnEmpty, Selection};
use crate::cli::shared::{
    admin_client::Client,
    blob_directory::{BlobDirectory, REFS, SavedRef, name_of, read_refs},
    errors::explain,
    terminal::ProgressLine,
};

/// Maximum number of blobs in one read request.
const BLOB_BATCH_SIZE: usize = 1_000;

/// Copies the selected refs into a directory.
pub(crate) async fn run(dir: &Path, selection: &Selection, empty: OnEmpty) -> anyhow::Result<()> {
    let mut tally = selection.begin(false).await?;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let mut admin = selection.node.admin().await?;
    let mut rows = tally.list(&mut admin).await?;
    let list = open_list(dir)?;
    let mut export = Export {
        dir: dir.to_owned(),
        objects: BlobDirectory::of_cache(dir),
        intact: HashSet::new(),
        admin,
        list,
        refs: read_refs(dir)?,
        new_refs: 0,
        blobs: 0,
        bytes: 0,
    };
    let (mut progress, mut left_out) = (ProgressLine::default(), Vec::new());
    while let Some(row) = tally.next(&mut rows).await? {
        let (instance, uri) = (row.instance.clone(), row.uri.clone());
        match export.take(row).await {
            Ok(found) => export.add(found)?,
            Err(error) => {
                let reason = explain(&error);
                tally.fail(&uri, &format!("is skipped: {reason}"));
                left_out.push(json!({"instance": instance, "uri": uri, "why": reason}));
            }
        }
        progress.show(&export.text());
    }
    progress.end();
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

struct Export {
    dir: PathBuf,
    objects: BlobDirectory,
    /// Blobs whose files this run has written or verified.
    intact: HashSet<Digest>,
    admin: Client,
    list: File,
    refs: BTreeMap<String, BackupRef>,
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

    /// Downloads all blobs that a ref needs.
    async fn take(&mut self, row: RefRow) -> anyhow::Result<BackupRef> {
        if row.index_only {
            bail!("its blobs are on other servers");
        }
        let found = BackupRef::from(row);
        let saved = SavedRef::exported(&found)?;
        // Each round can read the manifest and the directories that the previous round has fetched.
        // The manifest alone is not enough, because it omits blobs that were absent at the push.
        loop {
            let mut needed = self.objects.closure(&saved)?.needed;
            needed.retain(|blob| !self.intact.contains(blob));
            if needed.is_empty() {
                return Ok(found);
            }
            for blobs in needed.chunks(BLOB_BATCH_SIZE) {
                self.fetch(blobs).await?;
            }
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

    /// Fetches the blobs whose files are missing or damaged.
    async fn fetch(&mut self, blobs: &[Digest]) -> anyhow::Result<()> {
        let mut missing = Vec::new();
        for blob in blobs {
            match self.objects.is_intact(blob)? {
                true => drop(self.intact.insert(*blob)),
                false => missing.push(*blob),
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let request = ReadBlobsRequest {
            blobs: missing.iter().map(Digest::key).collect(),
            accepts_zstd: true,
        };
        let mut parts = self.admin.read_blobs(request).await?.into_inner();
        for blob in missing {
            let path = self.objects.path(&blob);
            let directory = path.parent().context("a blob is in a directory")?;
            fs::create_dir_all(directory)?;
            let temporary = path.with_extension("part");
            let mut file = BufWriter::new(File::create(&temporary)?);
            let damaged = || format!("the bytes of its blob {blob} are damaged");
            let mut sum = Hasher::new(blob.space.function);
            loop {
                let part = parts.message().await;
                let part = part.map_err(|status| match status.code() {
                    Code::NotFound => anyhow::anyhow!("no node has its blob {blob}"),
                    _ => status.into(),
                })?;
                let part = part.context("the response ended early")?;
                let frame = match part.uncompressed_bytes {
                    0 => Frame::Plain(part.data),
                    len => Frame::Zstd {
                        bytes: part.data,
                        len,
                    },
                };
                let data = frame.decompress().with_context(damaged)?;
                sum.update(&data);
                file.write_all(&data)?;
                if part.ends {
                    break;
                }
            }
            file.into_inner()?.sync_data()?;
            ensure!(sum.finish() == blob.hash, damaged());
            fs::rename(temporary, path)?;
            self.intact.insert(blob);
            self.blobs += 1;
            self.bytes += blob.size;
        }
        Ok(())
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
