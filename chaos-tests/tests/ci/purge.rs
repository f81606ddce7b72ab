//! Purges of blobs, and the other withdrawals.
//!
//! Protects: a purge erases every form of its target, and holds after a restart without a quorum
//! until it is lifted. A node without a quorum serves only if an operator tells it to. What was
//! removed before a backup stays removed after its restore.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        runtime::single_threaded,
        support::{is_on_disk, one_node, run_weir, sample, weir_fails},
        wait::{eventually, until},
    },
    workloads::{client::BlockingClient, load::content::Digest},
};
use weir_proto::reapi::{
    ActionResult, SpliceBlobRequest,
    content_addressable_storage_client::ContentAddressableStorageClient,
};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

fn wait_for_warning(fleet: &Fleet, text: &str) -> Result<()> {
    let has_it = |status: &Value| status["weaker"].to_string().contains(text);
    fleet.wait_status(0, text, has_it).map(drop)
}

fn wait_erased(fleet: &Fleet, secret: &[u8]) -> Result<()> {
    until("the erasure", STEP_TIMEOUT, || {
        Ok((!is_on_disk(&fleet.node(0).data(), secret)?).then_some(()))
    })
}

/// Uploads a file as a client does that cuts its own chunks, and returns them.
fn splice(client: &BlockingClient, url: &str, file: &Bytes) -> Result<Vec<Digest>> {
    let upload = |chunk| client.upload(file.slice_ref(chunk));
    let chunks: Vec<_> = file.chunks(300_000).map(upload).collect::<Result<_, _>>()?;
    let request = SpliceBlobRequest {
        blob_digest: Some(Digest::of(file).to_wire()),
        chunk_digests: chunks.iter().map(|chunk| chunk.to_wire()).collect(),
        ..SpliceBlobRequest::default()
    };
    single_threaded()?.block_on(async {
        let mut cas = ContentAddressableStorageClient::connect(url.to_owned()).await?;
        cas.splice_blob(request).await?;
        Ok(chunks)
    })
}

/// The purges name only digests, so the cluster has to find the forms by itself.
#[test]
fn a_purge_erases_pieces_of_values_copies_in_results_and_chunks_of_clients() {
    Trial::run("purge-forms", TIMEOUT, |trial| {
        let mut options = one_node(false);
        options.settings.push("store.segment_bytes=1MiB".into());
        let fleet = Fleet::on_loopback(trial, options)?;
        let client = BlockingClient::of(fleet.node(0))?;
        let url = &fleet.node(0).client;
        let value = sample(1, 5 << 20);
        let key = sample(2, 100);
        let file = sample(3, 1_200_000);
        let action = Digest::of(b"action");
        let other = sample(4, 5 << 20);
        client.put_value("leaked", value.clone())?;
        client.put_value("other", other.clone())?;
        let result = ActionResult {
            stdout_raw: key.clone(),
            stderr_raw: sample(5, 1_100_000),
            ..ActionResult::default()
        };
        client.store_result(action, result)?;
        let chunks = splice(&client, url, &file)?;
        let secrets = [&value[..32], &value[value.len() - 32..], &key, &file[..32]];
        for secret in secrets {
            ensure!(is_on_disk(&fleet.node(0).data(), secret)?);
        }

        let [a, b, c] = [&value, &key, &file].map(|bytes| Digest::of(bytes).hex());
        run_weir(&fleet, 0, &["blob", "purge", &a, &b, &c, "--yes"])?;
        for (number, secret) in secrets.iter().enumerate() {
            ensure!(
                !is_on_disk(&fleet.node(0).data(), secret)?,
                "secret {number}"
            );
        }
        ensure!(client.get_value("leaked").is_err() && client.result(action)?.is_none());
        ensure!(client.find_missing(&chunks)? == chunks);
        ensure!(client.get_value("other")? == other);

        trial.step("the chunks return");
        splice(&client, url, &file)?;
        wait_erased(&fleet, &file[..32])
    });
}

#[test]
fn a_result_that_was_removed_before_a_backup_stays_removed_with_the_old_blobs() {
    Trial::run("purge-restored", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        let client = BlockingClient::of(fleet.node(0))?;
        let removed = Digest::of(b"removed");
        let kept = Digest::of(b"kept");
        for action in [removed, kept] {
            client.store_result(action, ActionResult::default())?;
        }
        run_weir(&fleet, 0, &["ac", "rm", &removed.hex()])?;
        let file = trial.dir().join("backup.json").display().to_string();
        run_weir(&fleet, 0, &["backup", &file])?;

        fleet.stop(0)?;
        fleet.init_with(0, &["--keep-blobs", "--restore", &file])?;
        fleet.start_all(&[0])?;
        let client = BlockingClient::of(fleet.node(0))?;
        until("the other result", STEP_TIMEOUT, || {
            Ok(client.result(kept).ok().flatten())
        })?;
        ensure!(client.result(removed)?.is_none());
        Ok(())
    });
}

#[test]
fn a_purge_holds_after_a_restart_without_a_quorum_until_it_is_lifted() {
    Trial::run("purge-restart", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let secret = sample(1, 500);
        let digest = BlockingClient::of(fleet.node(0))?.upload(secret.clone())?;
        let client = BlockingClient::of(fleet.node(0))?;
        let kept = client.upload(sample(2, 500))?;
        client.push("urn:kept", kept)?;
        let local = ["settings", "set", "refs.reads=available", "--local"];
        weir_fails(&fleet, 0, &local, "this node has a quorum")?;
        let printed = run_weir(&fleet, 1, &["blob", "purge", &digest.hex(), "--yes"])?;
        ensure!(printed.matches(": erased").count() == 3, "{printed}");

        fleet.kill_all(&[0, 1, 2])?;
        fleet.start_node(0)?;
        let client = BlockingClient::of(fleet.node(0))?;
        run_weir(&fleet, 0, &["ready", "--wait", "60s"])?;
        ensure!(
            client
                .download(kept)
                .is_err_and(|error| error.is_unconfirmed_miss())
        );
        ensure!(client.find_missing(&[kept])? == [kept] && client.fetch("urn:kept").is_err());
        wait_for_warning(&fleet, "gives clients only misses")?;

        run_weir(&fleet, 0, &local)?;
        wait_for_warning(&fleet, "serves without a quorum")?;
        ensure!(eventually("the ref", STEP_TIMEOUT, || Ok(client.fetch("urn:kept")?))? == kept);
        client.read(kept)?;
        // Any other upload fails without a write quorum.
        client.upload(secret.clone())?;
        ensure!(client.read(digest).is_err());
        let printed = run_weir(&fleet, 0, &["blob", "purges"])?;
        ensure!(
            printed.contains(&digest.hex()) && printed.contains("no majority"),
            "{printed}"
        );

        fleet.start_all(&[1, 2])?;
        fleet.wait_leader()?;
        run_weir(&fleet, 0, &["blob", "unpurge", &digest.to_string()])?;
        until("an upload that is stored", STEP_TIMEOUT, || {
            let stored = client.upload(secret.clone()).ok();
            Ok(stored.and_then(|digest| client.read(digest).ok()))
        })?;

        let is_pending = |fleet: &Fleet| {
            anyhow::Ok(run_weir(fleet, 0, &["status"])?.contains("not erased yet on n3:"))
        };
        fleet.kill(2);
        fleet.wait_other_leader(2)?;
        let blob = digest.hex();
        let admin = fleet.node(0).admin.clone();
        let _purge = fleet.spawn_weir(0, &["blob", "purge", &blob, "--yes", "--node", &admin])?;
        until("the pending purge in the status", STEP_TIMEOUT, || {
            Ok(is_pending(&fleet)?.then_some(()))
        })?;
        fleet.start_node(2)?;
        until("the purge to finish", STEP_TIMEOUT, || {
            Ok((!is_pending(&fleet)?).then_some(()))
        })
    });
}
