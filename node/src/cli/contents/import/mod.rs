//! `weir import`: uploads what another cache server has on disk.

mod layout;
mod records;
mod refs;
mod totals;
mod upload;

use std::{fs, path::PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use weir_reapi::client::Client;

use self::{
    layout::{ImportItem, Walk},
    records::{FoundRef, Record},
    totals::{BlobTotals, FailedRef, Imported},
    upload::Uploader,
};
use crate::cli::{
    Output,
    shared::{
        blob_directory,
        connection::{ClientArgs, address::Address},
        terminal::ProgressLine,
    },
};

/// Upload the contents of another cache server's directory
///
/// Imports blobs and refs from buildbox-casd, bst-artifact-server, BuildStream's local
/// cache and `weir ref export`, and blobs alone from bazel-remote. Action results are
/// not imported. Stop the other server first, or run the command again afterwards: it
/// uploads only missing blobs.
///
/// A ref that lacks a blob is not set. Such refs are listed, and the exit code is then 1.
///
/// Examples:
///   weir import /srv/casd http://127.0.0.1:8980
///   weir import /srv/bazel-remote https://cache.example:8980 --token-file token
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Import {
    /// The other server's directory
    dir: PathBuf,
    /// Client address of any node
    #[arg(value_name = "URL", default_value = "http://127.0.0.1:8980")]
    url: Address,
    /// Set no refs. The next build pushes them without uploading the blobs again
    #[arg(long)]
    blobs_only: bool,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    output: Output,
}

impl Import {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let imported = self.import().await?;
        self.output.report(imported.text(), &imported);
        ensure!(
            imported.failed_refs.is_empty(),
            "{} refs were not imported; keep the source if you need them",
            imported.failed_refs.len()
        );
        Ok(())
    }

    async fn import(&self) -> anyhow::Result<Imported> {
        let dir = &self.dir;
        fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
        let client = Client::new(self.client.connect(&self.url).await?, &self.client.instance);
        let uploader = Uploader::new(client, self.url.clone()).await;
        let mut imported = Imported::default();
        let refs = if dir.join(blob_directory::REFS).exists() {
            self.upload_export(&uploader, &mut imported).await?
        } else {
            self.upload_cache(&uploader, &mut imported).await?
        };
        imported.refs = (refs.len() + imported.failed_refs.len()) as u64;
        imported.blobs_only = self.blobs_only || imported.refs == 0;
        if !imported.blobs_only {
            uploader.set_refs(refs, &mut imported).await?;
        }
        Ok(imported)
    }

    /// Uploads the blobs of a directory of `weir ref export`, and returns its refs.
    async fn upload_export(
        &self,
        uploader: &Uploader,
        imported: &mut Imported,
    ) -> anyhow::Result<Vec<FoundRef>> {
        let mut refs = Vec::new();
        for listed in blob_directory::read_refs(&self.dir)?.into_values() {
            imported.pins_dropped += usize::from(listed.pin.is_some());
            refs.push(FoundRef::exported(&self.dir, listed)?);
        }
        uploader.upload_closures(&refs, &mut imported.sum).await?;
        Ok(refs)
    }

    /// Uploads the blobs of another cache, and returns its refs.
    async fn upload_cache(
        &self,
        uploader: &Uploader,
        imported: &mut Imported,
    ) -> anyhow::Result<Vec<FoundRef>> {
        let mut refs = Vec::new();
        let mut progress = ProgressLine::default();
        let Imported {
            sum,
            failed_refs,
            workspace_refs,
            ..
        } = imported;
        let blobs = Walk::below(&self.dir).filter_map(|found| match found {
            Ok(ImportItem::Blob(blob)) => Some(Ok(blob)),
            Ok(ImportItem::Ref(_)) if self.blobs_only => None,
            Ok(ImportItem::Ref(file)) => match file.read() {
                Ok(Record::Ref(found, target)) => {
                    refs.push(*found);
                    target.map(Ok)
                }
                Ok(Record::FromWorkspace) => {
                    *workspace_refs += 1;
                    None
                }
                Err(error) => {
                    let path = file.path.display().to_string();
                    failed_refs.push(FailedRef::report(&uploader.client.instance, &path, &error));
                    None
                }
            },
            Err(error) => Some(Err(error)),
        });
        // The time left cannot be estimated, because only the end of the walk shows the cache's size.
        let show = |sum: &BlobTotals| progress.show(&sum.text());
        uploader.upload_all(blobs, sum, show).await?;
        progress.end();
        ensure!(
            sum.blobs > 0 || !refs.is_empty() || !failed_refs.is_empty(),
            "{} has no blobs: name the directory of buildbox-casd, bst-artifact-server or \
             bazel-remote, or BuildStream's cache",
            self.dir.display()
        );
        Ok(refs)
    }
}
