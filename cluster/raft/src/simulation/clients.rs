//! Simulated clients that push, fetch and read, and record the responses.

use std::time::Duration;

use rand::{RngExt, seq::IndexedRandom};
use tokio::{task::JoinSet, time::timeout};
use tokio_util::sync::CancellationToken;
use weir_core::{
    Digest, Error,
    blob::{Lease, Put, STREAM_BUFFER_BYTES, put_bytes},
    entropy,
    testing::sample,
};
use weir_metadata::{
    Ref, RefKey, RefKind, RefValue, Response, consensus::Consensus, placement::view::View,
    testing::commands::set_refs,
};

use super::{
    cluster::{Cluster, pause, read_blob},
    node::Process,
    recorder::Recorder,
    results,
};

pub(super) const CLIENTS: usize = 4;
pub(super) const KEYS: u64 = 6;
/// Timeout of a client's call.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Size of a large blob. Blobs above 1 MiB are streamed.
pub(super) const LARGE_BYTES: usize = (1 << 20) + 1_000;

/// Returns the ref key with the given number.
pub(super) fn ref_key(key: u64) -> RefKey {
    RefKey::new(RefKind::Blob, "", format!("urn:{key}"), vec![])
}

/// Clients that run in the background.
pub(super) struct Clients {
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

pub(super) fn start(cluster: &Cluster) -> Clients {
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    for client in 0..CLIENTS {
        let cluster = cluster.clone();
        let stop = stop.clone();
        tasks.spawn(async move {
            while !stop.is_cancelled() {
                pause(10..150).await;
                call(&cluster, client).await;
            }
        });
    }
    Clients { stop, tasks }
}

impl Clients {
    /// Stops the clients, after letting their current calls finish.
    pub(super) async fn stop(mut self) {
        self.stop.cancel();
        while let Some(ended) = self.tasks.join_next().await {
            if let Err(error) = ended {
                std::panic::resume_unwind(error.into_panic());
            }
        }
    }
}

/// Makes one call through a random node. The call is abandoned if that node stops.
async fn call(cluster: &Cluster, client: usize) {
    let Some((number, process)) = cluster.any() else {
        return;
    };
    let recorder = cluster.recorder();
    let what = match entropy::rng().random_range(0..130) {
        0..30 => "push",
        30..55 => "set",
        55..80 => "look",
        80..95 => "fetch",
        95..100 => "find",
        100..110 => "update",
        _ => "lookup",
    };
    let key = entropy::rng().random_range(0..KEYS);
    let calling = async {
        match what {
            "push" => push(cluster, &process).await,
            "set" => set(recorder, &process).await,
            "look" => look(recorder, &process).await,
            "fetch" => fetch(recorder, &process).await,
            "find" => find(recorder, &process).await,
            "update" => results::update(recorder, &process, key).await,
            _ => results::look_up(recorder, &process, key).await,
        }
    };
    attempt(recorder, (number, &process), (client, what), calling).await;
}

/// Waits for a client's call to a node, and records and checks its outcome.
pub(super) async fn attempt(
    recorder: &Recorder,
    (number, process): (usize, &Process),
    (client, what): (usize, &str),
    calling: impl Future<Output = Result<String, Error>>,
) {
    let response = tokio::select! {
        biased;
        () = process.life.cancelled() => None,
        response = timeout(TIMEOUT, calling) => response.ok(),
    };
    let summary = match response {
        Some(Ok(summary)) => {
            recorder.record().counts.responses += 1;
            summary
        }
        Some(Err(error)) => {
            recorder.record().counts.indeterminate += 1;
            check_error(recorder, number, what, &error);
            // The message contains no real timestamps, so the trace stays deterministic.
            error.to_string()
        }
        None => {
            recorder.record().counts.indeterminate += 1;
            "no response".into()
        }
    };
    recorder.trace(format_args!(
        "client {client} at {number}: {what}: {summary}"
    ));
}

/// Reports a violation if a node calls valid data missing, corrupt or invalid.
fn check_error(recorder: &Recorder, number: usize, what: &str, error: &Error) {
    if matches!(
        error,
        Error::NotFound(_) | Error::Corrupt(_) | Error::Invalid(_)
    ) {
        recorder.violation(format!(
            "node {number} gave a wrong response to a {what}: {error}"
        ));
    }
}

/// Uploads a blob, and sets a ref to it.
async fn push(cluster: &Cluster, process: &Process) -> Result<String, Error> {
    let len = if entropy::rng().random_ratio(1, 40) {
        LARGE_BYTES
    } else {
        entropy::rng().random_range(1..2_000)
    };
    let begun = process.gateway.view();
    let digest = put_bytes(&*process.blobs, sample(entropy::random(), len)).await?;
    acknowledged(cluster, process, &begun, digest);
    point(cluster.recorder(), process, digest).await
}

/// Records an acknowledged blob, and checks that a write quorum of copies already exists. A
/// setting that was raised after the view `begun` does not apply to the upload.
fn acknowledged(cluster: &Cluster, process: &Process, begun: &View, digest: Digest) {
    let copies = cluster.copies(digest);
    let needed = process.gateway.view().write_quorum();
    let needed = needed.min(begun.state().settings.write_quorum as usize);
    if copies < needed {
        let what = format!("blob {digest} is acknowledged at {copies} of {needed} copies");
        cluster.recorder().violation(what);
    }
    cluster.recorder().record().blobs.push(digest);
}

/// Uploads a blob slowly, over several seconds.
pub(super) async fn upload_slowly(cluster: Cluster) {
    let Some((number, process)) = cluster.any() else {
        return;
    };
    let bytes = sample(entropy::random(), LARGE_BYTES);
    let digest = Digest::of(&bytes);
    let begun = process.gateway.view();
    let uploading = async {
        if let Put::Upload(mut upload) = process.blobs.put(digest).await? {
            for buffer in bytes.chunks(STREAM_BUFFER_BYTES) {
                upload.write(bytes.slice_ref(buffer)).await?;
                pause(100..2_000).await;
            }
            upload.commit().await?;
        }
        acknowledged(&cluster, &process, &begun, digest);
        Ok::<_, Error>(())
    };
    let response = uploading.await.map_err(|error| error.to_string());
    cluster
        .recorder()
        .trace(format_args!("a slow client at {number}: {response:?}"));
}

/// Sets a ref to an existing blob.
async fn set(recorder: &Recorder, process: &Process) -> Result<String, Error> {
    let digest = {
        let record = recorder.record();
        record.blobs.choose(&mut entropy::rng()).copied()
    };
    point(recorder, process, digest.unwrap_or_else(|| Digest::of(b""))).await
}

pub(super) async fn point(
    recorder: &Recorder,
    process: &Process,
    digest: Digest,
) -> Result<String, Error> {
    let key = entropy::rng().random_range(0..KEYS);
    // The linearizability check needs every written value to be unique.
    let value = entropy::random::<u64>();
    let begun = recorder.record().history.write_begins(key, value);
    let command = set_refs(
        vec![ref_key(key)],
        RefValue {
            digest,
            manifest: None,
            index_only: false,
            expire_at: None,
            pushed_at: 0,
            pushed_by: value.to_string(),
        },
    );
    match process.consensus.propose(command).await? {
        Response::Done { revision } => {
            recorder
                .record()
                .history
                .written(key, begun, value, revision);
            Ok(format!("ref {key} has revision {revision}"))
        }
        Response::Refused { reason } => Err(Error::Invalid(reason)),
    }
}

/// Returns the revision of a ref, and the unique value that [`point`] has written to it.
pub(super) fn revision_and_value(seen: &Ref) -> (u64, u64) {
    let value = seen.value.pushed_by.parse().expect("a written value");
    (seen.revision, value)
}

/// Reads a ref after a read barrier.
async fn look(recorder: &Recorder, process: &Process) -> Result<String, Error> {
    let key = entropy::rng().random_range(0..KEYS);
    let begun = recorder.record().history.read_begins();
    process.consensus.barrier().await?;
    let seen = process.consensus.applied_ref(&ref_key(key))?;
    let seen = seen.as_ref().map(revision_and_value);
    recorder.record().history.read(key, begun, seen);
    Ok(format!("ref {key} is {seen:?}"))
}

/// Reads a blob that was acknowledged.
async fn fetch(recorder: &Recorder, process: &Process) -> Result<String, Error> {
    let digest = {
        let record = recorder.record();
        record.blobs.choose(&mut entropy::rng()).copied()
    };
    let Some(digest) = digest else {
        return Ok("nothing yet".into());
    };
    read_blob(process, digest).await?;
    Ok(format!("{digest}"))
}

/// Calls `find_missing` for some blobs. After an error, they all count as missing.
async fn find(recorder: &Recorder, process: &Process) -> Result<String, Error> {
    let queried: Vec<Digest> = {
        let record = recorder.record();
        record
            .blobs
            .sample(&mut entropy::rng(), 20)
            .copied()
            .collect()
    };
    let missing = process.blobs.find_missing(&queried, Lease::SHORT).await?;
    Ok(format!("{} of {} missing", missing.len(), queried.len()))
}
