//! Downloads a batch of blobs into their files, which are not synced.

use std::{
    fs::{self, File},
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use anyhow::{Context, anyhow, ensure};
use futures::StreamExt;
use tokio::sync::mpsc;
use tonic::{Code, Status};
use weir_core::{Digest, blob::Frame, task::spawn_blocking, types::hasher::Hasher};
use weir_proto::cluster::{ReadBlobsRequest, ReadBlobsResponse};

use crate::cli::shared::{admin_client::Client, blob_directory::BlobDirectory, errors::explain};

/// Maximum number of messages that wait to be written. Each has up to 1 MiB.
const QUEUED_MESSAGES: usize = 16;

type Parts = mpsc::Receiver<Result<ReadBlobsResponse, Status>>;

/// What became of a blob.
#[derive(Clone)]
pub(super) enum Outcome {
    /// The blob's file was intact already.
    Present,
    Written,
    /// The blob cannot be exported, for this reason.
    Failed(String),
}

#[derive(Clone)]
pub(super) struct Downloader {
    pub(super) admin: Client,
    pub(super) objects: BlobDirectory,
    /// The bytes that were written or found intact so far. It also grows during a large blob.
    pub(super) handled_bytes: Arc<AtomicU64>,
}

impl Downloader {
    /// Downloads the blobs whose files are missing or damaged. A failure ends the response, so the
    /// blobs after it have no outcome.
    pub(super) async fn download(
        self,
        blobs: Vec<Digest>,
    ) -> anyhow::Result<Vec<(Digest, Outcome)>> {
        let this = self.clone();
        let (mut outcomes, missing) = spawn_blocking(move || this.check_files(blobs)).await?;
        if missing.is_empty() {
            return Ok(outcomes);
        }
        let request = ReadBlobsRequest {
            blobs: missing.iter().map(Digest::key).collect(),
            accepts_zstd: true,
        };
        let mut parts = match self.admin.clone().read_blobs(request).await {
            Ok(response) => response.into_inner(),
            Err(status) => {
                let failed = Outcome::Failed(explain(&status.into()));
                outcomes.extend(missing.into_iter().map(|blob| (blob, failed.clone())));
                return Ok(outcomes);
            }
        };
        let (sender, queued) = mpsc::channel(QUEUED_MESSAGES);
        let written = spawn_blocking(move || self.write_all(missing, queued));
        while let Some(part) = parts.next().await
            && sender.send(part).await.is_ok()
        {}
        drop(sender);
        outcomes.extend(written.await?);
        Ok(outcomes)
    }

    /// Returns the outcomes of the blobs that need no download, and the other blobs. Blocks.
    fn check_files(&self, blobs: Vec<Digest>) -> (Vec<(Digest, Outcome)>, Vec<Digest>) {
        let mut outcomes = Vec::new();
        let mut missing = Vec::new();
        for blob in blobs {
            match self.objects.is_intact(&blob) {
                Ok(true) => {
                    self.handled_bytes.fetch_add(blob.size, Relaxed);
                    outcomes.push((blob, Outcome::Present));
                }
                Ok(false) => missing.push(blob),
                Err(error) => outcomes.push((blob, Outcome::Failed(explain(&error)))),
            }
        }
        (outcomes, missing)
    }

    /// Writes the blobs of a response, up to the first that fails. Blocks.
    fn write_all(&self, blobs: Vec<Digest>, mut parts: Parts) -> Vec<(Digest, Outcome)> {
        let mut outcomes = Vec::with_capacity(blobs.len());
        for blob in blobs {
            if let Err(error) = self.write(blob, &mut parts) {
                outcomes.push((blob, Outcome::Failed(explain(&error))));
                break;
            }
            outcomes.push((blob, Outcome::Written));
        }
        outcomes
    }

    fn write(&self, blob: Digest, parts: &mut Parts) -> anyhow::Result<()> {
        let path = self.objects.path(&blob);
        // Isolated instances can have the same content, which another batch may be writing now.
        let temporary = path.with_extension(format!("{}.part", blob.space.namespace));
        let mut file = match File::create(&temporary) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs::create_dir_all(path.parent().context("a blob is in a directory")?)?;
                File::create(&temporary)?
            }
            created => created?,
        };
        let damaged = || format!("the bytes of its blob {blob} are damaged");
        let mut sum = Hasher::new(blob.space.function);
        let mut has_ended = false;
        while !has_ended {
            let part = parts.blocking_recv().context("the response ended early")?;
            let part = part.map_err(|status| match status.code() {
                Code::NotFound => anyhow!("no node has its blob {blob}"),
                _ => status.into(),
            })?;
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
            self.handled_bytes.fetch_add(data.len() as u64, Relaxed);
            has_ended = part.ends;
        }
        ensure!(sum.finish() == blob.hash, damaged());
        Ok(fs::rename(temporary, path)?)
    }
}
