//! The arguments of `weir archive set`, which are also a section of the document of `weir apply`.

use clap::Args;
use weir_admin::sources::archive::{from_message, to_message};
use weir_archive::bucket::Location;
use weir_core::types::units::{display::duration_text, parse_bytes, parse_seconds};
use weir_metadata::archive::{ArchiveConfig, ArchiveId};
use weir_proto::cluster::{GetArchiveRequest, SetArchiveRequest};

use super::{admin_client::Client, bucket_args::BucketArgs};

const DEFAULT_GRACE_SECONDS: u32 = 7 * 86_400;

const DEFAULT_BACKUP_SECONDS: u32 = 6 * 3_600;

#[derive(Args)]
pub(crate) struct Set {
    /// The bucket and a prefix that nothing else uses, as s3://BUCKET/PREFIX
    url: String,
    /// How long unused packs and older backups stay in the bucket. By default, 7d
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| at_least(1, text))]
    grace: Option<u32>,
    /// Longest time between two backups, at least 1min. By default, 6h
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| at_least(60, text))]
    backup_every: Option<u32>,
    /// Bytes that the background check of the packs reads per day, or 0 for none. By default, 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    scrub: Option<u64>,
    /// Give up archived refs that only the bucket's later backups have. `weir restore --release`
    /// brings them back during the grace period
    #[arg(long, conflicts_with = "read_only")]
    discard_later_history: bool,
    /// Write to an archive that belongs to another cluster. Only if that cluster no longer exists
    #[arg(long)]
    take_over: bool,
    /// If the archive belongs to another cluster or has later history, only read from it
    #[arg(long, conflicts_with = "take_over")]
    read_only: bool,
    /// Sign backups with a new key, for example after a node's volume has leaked. This changes the
    /// fingerprint
    #[arg(long, conflicts_with = "read_only")]
    pub(crate) new_key: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

impl Set {
    /// Builds the archive configuration. Omitted options take their values from `current`, or else
    /// their defaults.
    pub(crate) fn config(&self, current: Option<&ArchiveConfig>) -> anyhow::Result<ArchiveConfig> {
        let grace = self.grace.or(current.map(|config| config.grace_seconds));
        let interval = self
            .backup_every
            .or(current.map(|config| config.backup_seconds));
        Ok(ArchiveConfig {
            // The node reads the real id from the bucket.
            id: ArchiveId(0),
            bucket: self
                .bucket
                .config(&self.url, current.map(|config| &config.bucket))?,
            grace_seconds: grace.unwrap_or(DEFAULT_GRACE_SECONDS),
            backup_seconds: interval.unwrap_or(DEFAULT_BACKUP_SECONDS),
            scrub_bytes: self.scrub.or(current.and_then(|config| config.scrub_bytes)),
        })
    }

    pub(crate) async fn request(self, admin: &mut Client) -> anyhow::Result<SetArchiveRequest> {
        let location = Location::parse(&self.url)?;
        let is_same = |url: &str| Location::parse(url).is_ok_and(|other| other == location);
        let current = current_config(admin).await?;
        let current = current
            .as_ref()
            .filter(|config| is_same(&config.bucket.url));
        Ok(SetArchiveRequest {
            config: Some(to_message(self.config(current)?)),
            take_over: self.take_over,
            read_only: self.read_only,
            discard_later_history: self.discard_later_history,
            new_key: self.new_key,
        })
    }
}

/// Returns the configuration of the cluster's archive, or `None` if there is no archive.
pub(crate) async fn current_config(admin: &mut Client) -> anyhow::Result<Option<ArchiveConfig>> {
    let archive = admin.get_archive(GetArchiveRequest {}).await?.into_inner();
    Ok(archive.config.map(from_message))
}

fn at_least(min: u32, text: &str) -> Result<u32, String> {
    match parse_seconds(text).map_err(|error| error.to_string())? {
        seconds if seconds >= min => Ok(seconds),
        _ => Err(format!("expected at least {}", duration_text(min.into()))),
    }
}
