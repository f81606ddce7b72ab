//! The backup that a restore reads: a file, standard input, or an object in an archive's bucket.

use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
};

use anyhow::{Context, bail, ensure};
use futures::TryStreamExt;
use weir_archive::{
    authenticity::{Accepted, Authenticator, NotAuthentic},
    backup_format::Verified,
    backups::{self, Backup},
    bucket::{Bucket, BucketError, Location},
    marker::Marker,
};
use weir_core::types::printable::printable;
use weir_metadata::archive::{ArchiveConfig, BucketConfig, signing::Fingerprint};

use super::{
    STDIO_NAME,
    bases::{MissingBackups, add_bases},
};
use crate::cli::shared::{
    bucket_args::BucketArgs,
    terminal::{ProgressLine, note},
};

const NO_TEMPORARY_FILE: &str = "cannot copy it to a temporary file (TMPDIR)";

type Visitor<'a> = &'a mut dyn FnMut(&Verified) -> anyhow::Result<()>;

pub(crate) struct Source<'a> {
    place: Place<'a>,
    pub(crate) authenticator: Authenticator,
    /// `true` if a backup from a bucket is accepted without a key to check it against.
    pub(crate) may_be_unverified: bool,
}

/// A backup that is intact and has not been rejected as forged.
pub(crate) struct Opened {
    pub(crate) backup: Verified,
    /// `false` if there was no key to check this backup against, or to check any other backup that
    /// was searched.
    pub(crate) is_authentic: bool,
    pub(crate) missing: MissingBackups,
}

enum Place<'a> {
    /// A local file, or standard input for `-`.
    File(&'a Path),
    Bucket {
        config: BucketConfig,
        /// The backup to use instead of the newest.
        object: Option<String>,
    },
}

impl<'a> Source<'a> {
    pub(crate) fn parse(
        argument: &'a Path,
        options: &BucketArgs,
        fingerprint: Option<Fingerprint>,
    ) -> anyhow::Result<Self> {
        let place = match argument
            .to_str()
            .filter(|text| Location::is_bucket_url(text))
        {
            None if options.is_empty() => Place::File(argument),
            None => bail!("the options of a bucket need s3://BUCKET/PREFIX as the backup"),
            Some(url) => {
                let (url, object) = backups::split_url(url.trim());
                Place::Bucket {
                    config: options.config(url, None)?,
                    object: object.map(str::to_owned),
                }
            }
        };
        let authenticator = fingerprint
            .map(Authenticator::of_fingerprint)
            .unwrap_or_default();
        Ok(Self {
            place,
            authenticator,
            may_be_unverified: false,
        })
    }

    pub(crate) fn is_bucket(&self) -> bool {
        matches!(self.place, Place::Bucket { .. })
    }

    /// Returns `true` if the source is this archive, or a copy of it.
    pub(crate) async fn is_archive(&self, archive: &ArchiveConfig) -> bool {
        let Place::Bucket { config, .. } = &self.place else {
            return false;
        };
        let marker = async { Marker::read(&Bucket::open(config).await?).await };
        config.url == archive.bucket.url
            || marker
                .await
                .ok()
                .flatten()
                .is_some_and(|marker| marker.id == archive.id)
    }

    /// Opens the newest intact backup.
    pub(crate) async fn open(&self) -> anyhow::Result<Opened> {
        self.read(None).await
    }

    /// Like [`Self::open`], but also calls `visit` for every intact backup, newest first.
    pub(crate) async fn open_all(&self, visit: Visitor<'_>) -> anyhow::Result<Opened> {
        self.read(Some(visit)).await
    }

    async fn read(&self, visit: Option<Visitor<'_>>) -> anyhow::Result<Opened> {
        match &self.place {
            Place::File(path) => {
                let name = if *path == Path::new(STDIO_NAME) {
                    "standard input".to_owned()
                } else {
                    path.display().to_string()
                };
                seekable(path)
                    .and_then(|file| open_file(file, &self.authenticator, visit))
                    .context(name)
            }
            Place::Bucket { config, object } => {
                let found = async {
                    let bucket = Bucket::open(config).await?;
                    let authenticator = self.authenticator.clone();
                    newest_intact(&bucket, authenticator, object.as_deref(), visit).await
                };
                let mut opened = found.await.with_context(|| config.url.clone())?;
                ensure!(
                    opened.is_authentic || self.may_be_unverified,
                    "{}: anybody with access to the bucket could have written this backup. Give the \
                     fingerprint of the cluster that wrote it as --fingerprint, or add --unverified \
                     to restore it anyway",
                    config.url
                );
                // The bucket may be a copy, and the old credentials may be gone with the cluster.
                if let Some(archive) = &mut opened.backup.summary.head.archive {
                    archive.bucket = config.clone();
                }
                Ok(opened)
            }
        }
    }
}

/// Opens the newest intact backup in a bucket. Skips damaged backups, but fails if a download
/// fails, because using an older backup would lose changes. With a visitor, continues to the oldest
/// backup.
///
/// If a newer backup is not authentic, the operator has to name the older one explicitly. The
/// fingerprint may predate a take-over, and falling back would silently undo everything since.
async fn newest_intact(
    bucket: &Bucket,
    mut authenticator: Authenticator,
    only: Option<&str>,
    mut visit: Option<Visitor<'_>>,
) -> anyhow::Result<Opened> {
    let objects = match only {
        Some(name) => match Backup::parse(name) {
            Some(object) => vec![object],
            None => return open_copy(bucket, &authenticator, name, visit).await,
        },
        None => backups::list(bucket).await?,
    };
    ensure!(
        !objects.is_empty(),
        "there is no backup; use the URL that `weir archive set` was given"
    );
    let mut newest = None;
    let mut rejection = None;
    let mut progress = ProgressLine::default();
    for (number, object) in (1..).zip(&objects) {
        let name = &object.name;
        let file = match download(bucket, name).await? {
            // A running cluster may have deleted this older backup since the listing.
            None if newest.is_some() => continue,
            file => file.ok_or_else(|| BucketError::NotFound(name.clone()))?,
        };
        let mut backup = match Verified::read(file) {
            Ok(backup) => backup,
            Err(error) => {
                note(&format!(
                    "warning: skipping {name}: {}",
                    printable(&format!("{error:#}"))
                ));
                continue;
            }
        };
        let seal = &backup.summary.seal;
        let head = &mut backup.summary.head;
        head.sequence = object.id.sequence;
        authenticator.learn_from(object, seal, head.trust.as_ref());
        if let Err(NotAuthentic::OtherKey(_) | NotAuthentic::Unsigned) =
            authenticator.check(Some(object), seal)
            && only.is_some()
        {
            learn_from_newest(bucket, &mut authenticator).await?;
        }
        let is_authentic = match authenticator.check(Some(object), seal) {
            Ok(accepted) => accepted == Accepted::Authentic,
            Err(problem) => {
                note(&format!("warning: skipping {name}: {problem}"));
                rejection.get_or_insert(format!("{name} is not authentic: {problem}"));
                continue;
            }
        };
        // A search visits every object anyway, so only the newest needs its bases.
        let (backup, missing) = match newest {
            None => add_bases(bucket, &authenticator, object, backup).await?,
            Some(_) => (backup, MissingBackups::default()),
        };
        let opened = Opened {
            backup,
            is_authentic,
            missing,
        };
        let Some(visit) = &mut visit else {
            if let Some(rejection) = rejection {
                bail!(
                    "{rejection}. To use the newest acceptable backup, append /{name} to the URL"
                );
            }
            note(&format!("Using {name}"));
            return Ok(opened);
        };
        visit(&opened.backup)?;
        newest.get_or_insert(opened).is_authentic &= is_authentic;
        progress.show(&format!("{number} of {} backups", objects.len()));
    }
    newest.context(rejection.unwrap_or_else(|| {
        "there is no intact backup. Put one back, for example from a replica of the bucket. To give \
         up the archived refs instead, add --take-over and --discard-later-history to `weir archive \
         set`"
            .into()
    }))
}

/// Opens a backup that an operator has stored under a custom name. It is checked like a local file.
async fn open_copy(
    bucket: &Bucket,
    authenticator: &Authenticator,
    name: &str,
    visit: Option<Visitor<'_>>,
) -> anyhow::Result<Opened> {
    let file = download(bucket, name).await?;
    let file = file.ok_or_else(|| BucketError::NotFound(name.into()))?;
    open_file(file, authenticator, visit).context(name.to_owned())
}

fn open_file(
    file: File,
    authenticator: &Authenticator,
    visit: Option<Visitor<'_>>,
) -> anyhow::Result<Opened> {
    let backup = Verified::read(file)?;
    if let Some(base) = &backup.summary.head.base {
        bail!(
            "it has only the changes since {}; restore it from the bucket, under its original name",
            printable(base)
        );
    }
    let is_authentic = authenticator.check(None, &backup.summary.seal)? == Accepted::Authentic;
    visit.map_or(Ok(()), |visit| visit(&backup))?;
    Ok(Opened {
        backup,
        is_authentic,
        missing: MissingBackups::default(),
    })
}

/// Reads backups, newest first, to learn which earlier backups the expected key vouches for.
async fn learn_from_newest(
    bucket: &Bucket,
    authenticator: &mut Authenticator,
) -> anyhow::Result<()> {
    for object in backups::list(bucket).await? {
        if let Some(Ok(Verified { summary, .. })) =
            download(bucket, &object.name).await?.map(Verified::read)
            && authenticator.learn_from(&object, &summary.seal, summary.head.trust.as_ref())
        {
            break;
        }
    }
    Ok(())
}

/// Downloads an object to a temporary file. Returns `None` if the object does not exist.
pub(crate) async fn download(bucket: &Bucket, name: &str) -> anyhow::Result<Option<File>> {
    let mut object = match bucket.get(name, None).await {
        Err(BucketError::NotFound(_)) => return Ok(None),
        object => object?,
    };
    let mut file = tempfile::tempfile().context(NO_TEMPORARY_FILE)?;
    while let Some(bytes) = object.try_next().await? {
        file.write_all(&bytes).context(NO_TEMPORARY_FILE)?;
    }
    Ok(Some(file))
}

/// Opens a file. A pipe is copied to a temporary file, because a backup is read more than once.
fn seekable(path: &Path) -> anyhow::Result<File> {
    let mut pipe: Box<dyn Read> = if path == Path::new(STDIO_NAME) {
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
    use weir_metadata::archive::signing::SigningKey;

    use object_store::memory::InMemory;
    use weir_archive::backup_format::{Head, Writer};
    use weir_core::ClusterId;
    use weir_metadata::ClusterState;

    use super::*;

    #[tokio::test]
    async fn a_damaged_backup_is_skipped_unless_it_was_named() {
        let bucket = Bucket::of(Arc::new(InMemory::new()));
        let name = |second| format!("backups/19700101T00000{second}Z-1.json.zst");
        for second in 1..=3 {
            let head = Head::of(ClusterId(1), &ClusterState::default(), second);
            let text = Writer::begin(Vec::new(), &head)
                .unwrap()
                .finish(Some(&SigningKey([7; 32])), &name(second))
                .unwrap();
            let mut bytes = zstd::encode_all(&*text, 0).unwrap();
            if second == 3 {
                bytes.truncate(bytes.len() / 2);
            }
            bucket.put(&name(second), vec![bytes.into()]).await.unwrap();
        }
        for (named, expected) in [(None, Some(2)), (Some(1), Some(1)), (Some(3), None)] {
            let found = newest_intact(
                &bucket,
                Authenticator::default(),
                named.map(name).as_deref(),
                None,
            )
            .await;
            assert_eq!(
                found.ok().map(|opened| opened.backup.summary.head.taken_at),
                expected,
                "{named:?}"
            );
        }
    }
}
