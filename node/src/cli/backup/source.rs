//! The backup that a restore reads: a file, standard input, or an object in an archive's bucket.

use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
};

use anyhow::{Context, bail, ensure};
use futures::TryStreamExt;
use weir_cluster::state::archive::BucketConfig;

use super::STANDARD;
use crate::{
    archive::{
        backups,
        bucket::{Bucket, Location},
    },
    backup::Verified,
    cli::{archive::BucketArgs, block_on, terminal::note},
};

const NO_TEMPORARY_FILE: &str = "cannot copy it to a temporary file (TMPDIR)";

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

    pub(super) fn open(&self) -> anyhow::Result<Verified> {
        match self {
            Self::File(path) => {
                let name = match *path == Path::new(STANDARD) {
                    true => "standard input".to_owned(),
                    false => path.display().to_string(),
                };
                seekable(path).and_then(Verified::read).context(name)
            }
            Self::Bucket { config, object } => {
                let found = block_on(newest_intact(config, object.as_deref()))?;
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
async fn newest_intact(config: &BucketConfig, only: Option<&str>) -> anyhow::Result<Verified> {
    let bucket = Bucket::open(config).await?;
    let names = match only {
        Some(name) => vec![name.to_owned()],
        None => backups::newest_first(&bucket).await?,
    };
    ensure!(
        !names.is_empty(),
        "there is no backup; use the URL that `weir archive set` was given"
    );
    for name in names {
        let mut file = tempfile::tempfile().context(NO_TEMPORARY_FILE)?;
        let mut object = bucket.get(&name, None).await?;
        while let Some(bytes) = object.try_next().await? {
            file.write_all(&bytes).context(NO_TEMPORARY_FILE)?;
        }
        match Verified::read(file) {
            Ok(backup) => {
                note(&format!("Using {}/{name}", config.url));
                return Ok(backup);
            }
            Err(error) => note(&format!("warning: skipping {name}: {error:#}")),
        }
    }
    bail!("there is no intact backup")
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
    copying.context(NO_TEMPORARY_FILE)
}
