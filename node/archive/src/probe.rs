//! Tries the requests that the archive needs only rarely, before anything depends on them.
//!
//! A conditional replacement is first needed by a take-over, a multipart upload when the backup has
//! grown, and a follower's permission to write when the leader has failed.

use std::{ops::Range, sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use tokio::time::sleep;
use weir_core::background::Task;
use weir_metadata::{ClusterState, archive::ArchiveConfig};
use weir_net::retry::Backoff;

use crate::{
    Archive, backups,
    bucket::{Bucket, BucketError, Replaces},
    marker::Marker,
    pack,
};

/// Prefix of a node's `archive_trouble` message if the node can read the bucket but cannot write to
/// it.
pub const CANNOT_WRITE_BACKUPS: &str = "cannot write backups";

/// Directory in the bucket for test objects. No other code reads it.
const DIRECTORY: &str = "probes";

/// Time after which a node repeats a successful check, since keys and policies change.
const CHECK_INTERVAL: Duration = Duration::from_secs(86_400);

/// Maximum pause after a check that failed or could not run.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Sends every kind of request that the owner of an archive needs, and verifies its effect. The
/// archive works without aborting uploads and deleting objects, so those failures are returned as
/// warnings.
pub(super) async fn try_all_requests(bucket: &Bucket) -> anyhow::Result<Vec<String>> {
    // The tests run concurrently, because the command waits only for seconds. Each has its own
    // object, because some services accept only one write per second to a name.
    let names = [(); 3].map(|()| format!("{DIRECTORY}/{:016x}", rand::random::<u64>()));
    let (plain, conditional, multipart, packs, backups) = tokio::join!(
        try_plain_requests(bucket, &names[0]),
        try_conditional_writes(bucket, &names[1]),
        try_multipart_upload(bucket, &names[2]),
        try_writing_in(bucket, pack::DIRECTORY),
        try_writing_in(bucket, backups::DIRECTORY),
    );
    let deletions = join_all(names.iter().map(|name| bucket.delete(name))).await;

    let failed = |what| format!("the bucket failed the test of {what}");
    plain.context(failed("writing, listing and reading a range"))?;
    conditional.context(failed("conditional writes, which a take-over needs"))?;
    multipart.context(failed("multipart uploads, which large backups need"))?;
    let abort_error = packs.context(failed("writing packs"))?;
    let abort_error = abort_error.or(backups.context(failed("writing backups"))?);
    let delete_error = deletions.into_iter().find_map(Result::err);
    let warnings = [
        abort_error
            .map(|error| format!("the parts of failed uploads will stay in the bucket: {error}")),
        delete_error
            .map(|error| format!("garbage and purged blobs may stay in the bucket: {error}")),
    ];
    Ok(warnings.into_iter().flatten().collect())
}

async fn try_plain_requests(bucket: &Bucket, name: &str) -> anyhow::Result<()> {
    bucket.put(name, vec!["0123456789".into()]).await?;
    let listed = bucket.list(DIRECTORY).await?;
    let is_listed = listed.iter().any(|object| object.name == name);
    ensure!(is_listed, "{name} is missing from the listing");
    expect_content(bucket, name, Some(2..5), "234").await
}

async fn try_conditional_writes(bucket: &Bucket, name: &str) -> anyhow::Result<()> {
    bucket.put_if(name, "old".into(), Replaces::Nothing).await?;
    let (_, replaces) = bucket.get_for_update(name).await?;
    bucket.put_if(name, "new".into(), replaces).await?;
    expect_content(bucket, name, None, "new").await
}

async fn try_multipart_upload(bucket: &Bucket, name: &str) -> anyhow::Result<()> {
    let parts = || stream::iter([Ok(Bytes::from("part"))]).boxed();
    bucket.put_parts(name, parts).await?;
    expect_content(bucket, name, None, "part").await
}

async fn expect_content(
    bucket: &Bucket,
    name: &str,
    range: Option<Range<u64>>,
    expected: &str,
) -> anyhow::Result<()> {
    let mut object = bucket.get(name, range).await?;
    let mut read = Vec::new();
    while read.len() <= expected.len()
        && let Some(bytes) = object.try_next().await?
    {
        read.extend_from_slice(&bytes);
    }
    ensure!(
        read == expected.as_bytes(),
        "{name} differs from what was written"
    );
    Ok(())
}

/// Checks the permission to write in one directory, since a bucket's policy can differ between
/// directories.
async fn try_writing_in(
    bucket: &Bucket,
    directory: &str,
) -> Result<Option<BucketError>, BucketError> {
    bucket.try_upload(&format!("{directory}/probe")).await
}

/// Checks that this node may write backups: at its start, when the archive's configuration changes,
/// and daily. Runs until the node stops.
pub(super) async fn check_writes(archive: Arc<Archive>, task: Task) {
    let config_of =
        |state: &ClusterState| state.archive.as_ref().map(|archive| archive.config.clone());
    let mut state = archive.parts.consensus.state();
    let mut backoff = Backoff::up_to(MAX_RETRY_PAUSE);
    loop {
        let config = config_of(&state.borrow());
        let run = task.begin();
        let bucket = owned_bucket(&archive, config.as_ref()).await;
        let trouble = match &bucket {
            Some(bucket) => try_writing_in(bucket, backups::DIRECTORY).await.err(),
            None => None,
        };
        run.end(trouble.as_ref());
        let pause = if config.is_none() || (bucket.is_some() && trouble.is_none()) {
            CHECK_INTERVAL
        } else {
            backoff.next_pause()
        };
        archive.reader.set_write_trouble(trouble);
        let changed = async { state.wait_for(|now| config_of(now) != config).await.is_ok() };
        tokio::select! {
            is_running = changed => if !is_running { return },
            () = sleep(pause) => continue,
        }
        backoff = Backoff::up_to(MAX_RETRY_PAUSE);
    }
}

/// Returns the bucket if its marker shows that this cluster may write there. The reader and the
/// archiver report a bucket or a marker that cannot be read.
async fn owned_bucket(archive: &Archive, config: Option<&ArchiveConfig>) -> Option<Bucket> {
    let config = config?;
    let cluster = archive.state().cluster?;
    // Use the same client as backups, so that they benefit from what it learns about the service.
    let bucket = archive.reader.loaded_bucket(&config.bucket)?;
    let marker = Marker::read(&bucket).await.ok()??;
    (marker.id == config.id && marker.is_owned_by(cluster)).then_some(bucket)
}
