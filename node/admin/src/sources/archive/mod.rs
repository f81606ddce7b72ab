//! Admin calls for the archive.

pub(crate) mod backups;
pub(crate) mod configure;
mod operations;

use tonic::Status;
use weir_metadata::archive::{ArchiveConfig, ArchiveId, BucketConfig, CredentialSource};
use weir_proto::cluster as proto;

/// One of the names in [`CredentialSource::NAMED`].
pub const ENVIRONMENT: &str = "environment";

/// Converts a failure of the bucket or of the cluster's blob store to a gRPC status.
fn failure(error: impl Into<anyhow::Error>) -> Status {
    Status::failed_precondition(format!("{:#}", error.into()))
}

pub fn to_message(config: ArchiveConfig) -> proto::ArchiveConfig {
    let bucket = config.bucket;
    let credentials = bucket.credentials.name().to_owned();
    let profile = bucket.credentials.profile().unwrap_or_default().to_owned();
    proto::ArchiveConfig {
        url: bucket.url,
        endpoint: bucket.endpoint,
        region: bucket.region,
        ca: bucket.ca,
        credentials,
        profile,
        grace_seconds: config.grace_seconds,
        backup_seconds: config.backup_seconds,
        id: config.id.0,
        scrub_bytes: config.scrub_bytes,
    }
}

pub fn from_message(message: proto::ArchiveConfig) -> ArchiveConfig {
    let credentials =
        CredentialSource::named(&message.credentials).unwrap_or(CredentialSource::File {
            path: message.credentials,
            profile: message.profile,
        });
    ArchiveConfig {
        id: ArchiveId(message.id),
        bucket: BucketConfig {
            url: message.url,
            endpoint: message.endpoint,
            region: message.region,
            ca: message.ca,
            credentials,
        },
        grace_seconds: message.grace_seconds,
        backup_seconds: message.backup_seconds,
        scrub_bytes: message.scrub_bytes,
    }
}
