//! The backup that a restore reads: a file, standard input, or an object in an archive's bucket.

use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
};

use anyhow::{Context, ensure};
use futures::TryStreamExt;
use weir_archive::{
    backup_format::Verified,
    backups,
    bucket::{Bucket, BucketError, Location},
};
use weir_state::archive::BucketConfig;

use super::STANDARD;
use crate::cli::{
    archive::BucketArgs,
    block_on,
    terminal::{ProgressLine, note},
};

const NO_TEMPORARY_FILE: &str = "cannot copy it to a temporary file (TMPDIR)";

type Visitor<'a> = &'a mut dyn FnMut(&Verified) -> anyhow::Result<()>;

pub(in crate::cli) enum Source<'a> {
    /// `-` is standard input.
    File(&'a Path),
    Bucket {
        config: BucketConfig,
        /// The backup to use instead of the newest.
        object: Option<String>,
    },
}

impl<'a> Source<'a> {
    pub(in crate::cli) fn parse(argument: &'a Path, options: &BucketArgs) -> anyhow::Result<Self> {
        let Some(url) = argument.to_str().filter(|text| Location::is_meant(text)) else {
            ensure!(
                options.is_empty(),
                "the options of a bucket need s3://BUCKET/PREFIX as the backup"
            );
            return Ok(Self::File(argument));
        };
        let (url, object) = backups::split_url(url.trim());
        Ok(Self::Bucket {
            config: options.config(url, None)?,
            object: object.map(str::to_owned),
        })
    }

    /// The newest intact backup.
    pub(super) fn open(&self) -> anyhow::Result<Verified> {
        self.read(None)
    }

    /// Like [`Self::open`], but also shows every intact backup to `visit`, the newest first.
    pub(super) fn open_all(&self, visit: Visitor<'_>) -> anyhow::Result<Verified> {
        self.read(Some(visit))
    }

    fn read(&self, visit: Option<Visitor<'_>>) -> anyhow::Result<Verified> {
        match self {
            Self::File(path) => {
                let name = match *path == Path::new(STANDARD) {
                    true => "standard input".to_owned(),
                    false => path.display().to_string(),
                };
                let backup = seekable(path).and_then(Verified::read).context(name)?;
                visit.map_or(Ok(()), |visit| visit(&backup))?;
                Ok(backup)
            }
            Self::Bucket { config, object } => {
                let found = block_on(async {
                    let bucket = Bucket::open(config).await?;
                    newest_intact(&bucket, object.as_deref(), visit).await
                })?;
                let mut backup = found.with_context(|| config.url.clone())?;
                // The bucket may be a copy, and the old credentials may be gone with the cluster.
                if let Some(archive) = &mut backup.head.archive {
                    archive.bucket = config.clone();
                }
                Ok(backup)
            }
        }
    }
}

/// Skips damaged backups, but none that it cannot download: an older one would lose changes.
/// With a visitor it goes on to the oldest.
async fn newest_intact(
    bucket: &Bucket,
    only: Option<&str>,
    mut visit: Option<Visitor<'_>>,
) -> anyhow::Result<Verified> {
    let names = match only {
        Some(name) => vec![name.to_owned()],
        None => backups::newest_first(bucket).await?,
    };
    ensure!(
        !names.is_empty(),
        "there is no backup; use the URL that `weir archive set` was given"
    );
    let (mut newest, mut progress) = (None, ProgressLine::default());
    for (number, name) in (1..).zip(&names) {
        let mut object = match bucket.get(name, None).await {
            // A running cluster thins out its older backups.
            Err(BucketError::NotFound(_)) if newest.is_some() => continue,
            object => object?,
        };
        let mut file = tempfile::tempfile().context(NO_TEMPORARY_FILE)?;
        while let Some(bytes) = object.try_next().await? {
            file.write_all(&bytes).context(NO_TEMPORARY_FILE)?;
        }
        match (Verified::read(file), &mut visit) {
            (Err(error), _) => note(&format!("warning: skipping {name}: {error:#}")),
            (Ok(mut backup), None) => {
                backup.head.sequence = backups::Backup::parse(name).map_or(0, |it| it.id.sequence);
                note(&format!("Using {name}"));
                return Ok(backup);
            }
            (Ok(backup), Some(visit)) => {
                visit(&backup)?;
                newest.get_or_insert(backup);
                progress.show(&format!("{number} of {} backups", names.len()));
            }
        }
    }
    newest.context("there is no intact backup")
}

/// Opens a file, or copies a pipe to a temporary one: it is read more than once.
fn seekable(path: &Path) -> anyhow::Result<File> {
    let mut pipe: Box<dyn Read> = if path == Path::new(STANDARD) {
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
    copying.context(NO_TEMPORARY_FILE)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;
    use weir_archive::backup_format::{Head, Writer};
    use weir_core::ClusterId;
    use weir_state::ClusterState;

    use super::*;

    #[tokio::test]
    async fn a_damaged_backup_is_skipped_unless_it_was_named() {
        let bucket = Bucket::of(Arc::new(InMemory::new()));
        let name = |second| format!("backups/19700101T00000{second}Z-1.json.zst");
        for second in 1..=3 {
            let head = Head::of(ClusterId(1), &ClusterState::default(), second);
            let text = Writer::begin(Vec::new(), &head).unwrap().finish().unwrap();
            let mut bytes = zstd::encode_all(&*text, 0).unwrap();
            if second == 3 {
                bytes.truncate(bytes.len() / 2);
            }
            bucket.put(&name(second), vec![bytes.into()]).await.unwrap();
        }
        for (named, expected) in [(None, Some(2)), (Some(1), Some(1)), (Some(3), None)] {
            let found = newest_intact(&bucket, named.map(name).as_deref(), None).await;
            assert_eq!(found.ok().map(|it| it.head.taken_at), expected, "{named:?}");
        }
    }
}
