//! An archive configuration for tests that never connect to the bucket.

use crate::{
    Command,
    archive::{ArchiveConfig, ArchiveId, ArchiveStep, BucketConfig, CredentialSource},
};

/// Returns an archive configuration with a grace period of one hour.
#[must_use]
pub fn archive_config(id: u32) -> ArchiveConfig {
    ArchiveConfig {
        id: ArchiveId(id),
        bucket: BucketConfig {
            url: "s3://cache".into(),
            endpoint: Some("http://bucket.invalid".into()),
            region: "us-east-1".into(),
            ca: None,
            credentials: CredentialSource::Environment,
        },
        grace_seconds: 3_600,
        backup_seconds: 3_600,
        scrub_bytes: None,
    }
}

/// Returns the command that configures this archive.
#[must_use]
pub fn set_archive(config: ArchiveConfig) -> Command {
    let config = Box::new(config);
    let step = ArchiveStep::Configure { config };
    Command::ChangeArchive { step }
}
