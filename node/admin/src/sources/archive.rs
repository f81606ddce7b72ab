//! Admin calls for the archive.

pub(crate) mod backups;
pub(crate) mod configure;
mod operations;

use std::time::Duration;

use futures::{StreamExt, stream::BoxStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use weir_core::task::spawn;
use weir_proto::cluster as proto;
use weir_state::archive::{ArchiveConfig, ArchiveId, BucketConfig, CredentialSource};

/// Two of the names in [`CredentialSource::NAMED`].
pub const ENVIRONMENT: &str = "environment";
pub const INSTANCE_METADATA: &str = "instance-metadata";

pub(crate) type Updates<T> = BoxStream<'static, Result<T, Status>>;

/// Interval of progress messages.
const HEARTBEAT: Duration = Duration::from_secs(2);

type Sender<T> = mpsc::Sender<Result<T, Status>>;

/// Runs an operation, and streams `progress` now and then, and at last its result.
pub(crate) fn with_progress<
    T: Send + 'static,
    F: Future<Output = Result<T, Status>> + Send + 'static,
>(
    progress: impl Fn() -> T + Send + 'static,
    operation: impl FnOnce(Sender<T>) -> F,
) -> Updates<T> {
    let (sender, receiver) = mpsc::channel(1);
    let mut operation = Box::pin(operation(sender.clone()));
    spawn(async move {
        let result = loop {
            tokio::select! {
                result = &mut operation => break result,
                () = sender.closed() => return,
                () = tokio::time::sleep(HEARTBEAT) => {
                    if let Ok(slot) = sender.try_reserve() {
                        slot.send(Ok(progress()));
                    }
                }
            }
        };
        // The caller may have disconnected.
        let _ = sender.send(result).await;
    });
    ReceiverStream::new(receiver).boxed()
}

/// The status of a failure in the bucket or in the cluster's blobs.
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
