//! Purges of chunked blobs.
//!
//! Protects: the chunks that only a purged blob uses are erased from every disk, even that of a
//! node that was down; other blobs stay intact; a corrected blob is cached during and after the
//! erasure.

use std::{fs, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        runtime::single_threaded,
        support::{documents, ensure_contains, is_on_disk, run_weir, sample},
        wait::until,
    },
    workloads::load::{
        connection::{Connection, upload_name},
        content::Digest,
    },
};
use weir_proto::reapi::{
    self, SplitBlobRequest, content_addressable_storage_client::ContentAddressableStorageClient,
};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the options of a cluster that chunks every blob above 1 MiB.
fn chunking_options() -> Options {
    let mut options = Options::plain();
    options
        .settings
        .push("api.chunk_above_bytes=1048576".into());
    options
}

fn upload(fleet: &Fleet, node: usize, blob: &Bytes) -> Result<()> {
    single_threaded()?.block_on(async {
        let connection = Connection::at(0, &fleet.node(node).client, STEP_TIMEOUT)?;
        let name = upload_name(Digest::of(blob), 1);
        Ok(connection.write(&name, blob.clone(), 0).await?)
    })
}

fn is_readable(fleet: &Fleet, node: usize, blob: &Bytes) -> Result<bool> {
    single_threaded()?.block_on(async {
        let connection = Connection::at(0, &fleet.node(node).client, STEP_TIMEOUT)?;
        let read = connection.read(Digest::of(blob), 0, 0).await;
        Ok(read.is_ok_and(|read| read == blob[..]))
    })
}

/// Returns the numbers of chunks that a purge of a blob would erase and spare, or `None` if the
/// blob is not chunked.
fn chunks_of(fleet: &Fleet, blob: &Bytes) -> Result<Option<(u64, u64)>> {
    let report = documents(fleet, &["blob", "purge", &Digest::of(blob).hex()])?;
    Ok(report.iter().find_map(|document| {
        let chunks = &document["chunks"];
        chunks["erased"].as_u64().zip(chunks["shared"].as_u64())
    }))
}

#[test]
fn the_chunks_that_only_a_purged_blob_uses_are_erased_from_every_disk() {
    Trial::run("purge-chunks", TIMEOUT, |trial| {
        let mut options = chunking_options();
        options.settings.push("store.segment_bytes=1048576".into());
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let data = [0, 1, 2].map(|node| fleet.node(node).data_outside());

        // The data is incompressible, so the secret appears verbatim on disk.
        let base = sample(1, 2 << 20);
        let update = sample(2, 3 << 20);
        let secret = sample(3, 32);
        let image = |parts: &[&[u8]]| Bytes::from(parts.concat());
        let (front, back) = update.split_at(2 << 20);
        let release = image(&[&base, b"release"]);
        let leaky = image(&[&base, front, &secret, back]);
        let corrected = image(&[&base, &update]);
        upload(&fleet, 0, &release)?;
        upload(&fleet, 0, &leaky)?;
        for data in &data {
            until("the secret on each disk", STEP_TIMEOUT, || {
                Ok(is_on_disk(data, &secret)?.then_some(()))
            })?;
        }
        fleet.kill(2);
        fleet.wait_other_leader(2)?;

        trial.step("purge while a node is down");
        let (erased, shared) = chunks_of(&fleet, &leaky)?.unwrap_or_default();
        ensure!(erased > 0 && shared > 0, "{erased} erased, {shared} shared");
        let hash = Digest::of(&leaky).hex();
        let admin = fleet.node(0).admin.clone();
        let purge = ["blob", "purge", &hash, "--yes", "--node", &admin];
        let (status, printed) = fleet.spawn_weir(0, &purge)?.end(TIMEOUT)?;
        ensure!(status.code() == Some(3), "{status}: {printed}");
        ensure_contains(&printed, &format!("{}: pending", fleet.node(2).name))?;
        ensure_contains(
            &printed,
            &format!("shared with {}", Digest::of(&release).hex()),
        )?;
        ensure!(!is_on_disk(&data[0], &secret)? && !is_on_disk(&data[1], &secret)?);
        ensure!(is_on_disk(&data[2], &secret)?);
        ensure!(!is_readable(&fleet, 0, &leaky)? && is_readable(&fleet, 1, &release)?);

        trial.step("a corrected image is cached meanwhile");
        upload(&fleet, 0, &corrected)?;
        ensure!(is_readable(&fleet, 1, &corrected)?);
        ensure!(chunks_of(&fleet, &corrected)?.is_none());

        trial.step("the node returns while another restarts");
        fleet.kill(1);
        fleet.start_all(&[1, 2])?;
        fleet.wait_leader()?;
        until("the erasure on all nodes", STEP_TIMEOUT, || {
            let printed = run_weir(&fleet, 0, &["blob", "purges"])?;
            Ok(printed.contains("erased on all nodes").then_some(()))
        })?;
        fleet.wait_settled()?;

        trial.step("the erased chunks can be stored again");
        let next = image(&[&base, &update, b"next"]);
        upload(&fleet, 0, &next)?;
        ensure!(chunks_of(&fleet, &next)?.is_some());
        for blob in [&release, &corrected, &next] {
            ensure!(is_readable(&fleet, 2, blob)?);
        }
        fleet.stop_all(&[0, 1, 2])?;
        for data in &data {
            ensure!(!is_on_disk(data, &secret)?, "{}", data.display());
        }
        Ok(())
    });
}

/// Returns the first chunk of a stored blob.
fn first_chunk(fleet: &Fleet, blob: &Bytes) -> Result<Bytes> {
    let request = SplitBlobRequest {
        blob_digest: Some(reapi::Digest {
            hash: Digest::of(blob).hex(),
            size_bytes: blob.len().try_into()?,
        }),
        ..SplitBlobRequest::default()
    };
    let chunks = single_threaded()?.block_on(async {
        let url = fleet.node(0).client.clone();
        let mut client = ContentAddressableStorageClient::connect(url).await?;
        anyhow::Ok(client.split_blob(request).await?.into_inner().chunk_digests)
    })?;
    let size: usize = chunks.first().context("no chunks")?.size_bytes.try_into()?;
    ensure!(size < blob.len(), "the blob is stored whole");
    Ok(blob.slice(..size))
}

/// The purge is repeated when a node joins with an old volume. The node may fail before that, when
/// repair has already copied its chunks. In this test, an upload takes the place of repair.
#[test]
fn chunks_that_a_node_brought_back_are_erased_although_it_is_gone() {
    Trial::run("purge-chunks-returned", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, chunking_options())?;
        let data = fleet.node(0).data_outside();
        let leaky = sample(4, 3 << 20);
        let secret = &leaky[100..132];
        upload(&fleet, 0, &leaky)?;
        let chunk = first_chunk(&fleet, &leaky)?;
        let hash = Digest::of(&leaky).hex();
        run_weir(&fleet, 0, &["blob", "purge", &hash, "--yes"])?;

        for is_recovered in [false, true] {
            trial.step(format!("a node joins and fails; recovery: {is_recovered}"));
            until("the chunk to be stored", STEP_TIMEOUT, || {
                // Uploads of the chunk are discarded until every member has finished the last
                // erasure.
                upload(&fleet, 0, &chunk)?;
                Ok(is_on_disk(&data, secret)?.then_some(()))
            })?;
            let failed = fleet.make()?;
            fleet.join(failed)?;
            fleet.wait_status(0, "the new member", |status| {
                status["nodes"]
                    .as_array()
                    .is_some_and(|nodes| nodes.len() == 4)
            })?;
            if is_recovered {
                fleet.stop_all(&[0, 1, 2])?;
                let mut words = fleet.with_config("recover", 0);
                words.push("--yes".into());
                fleet.weir(0, &words, STEP_TIMEOUT)?;
                fleet.start_node(0)?;
            } else {
                fleet.remove_dead(failed)?;
            }
            until("the erasure", STEP_TIMEOUT, || {
                Ok((!is_on_disk(&data, secret)?).then_some(()))
            })?;
        }
        Ok(())
    });
}

#[test]
fn chunking_resumes_soon_after_the_node_that_runs_a_purge_dies() {
    Trial::run("purge-abandoned", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, chunking_options())?;
        fleet.wait_settled()?;
        let mut seed = 0;
        let mut is_chunking = |fleet: &Fleet| {
            seed += 1;
            let blob = sample(seed, (1 << 20) + 1);
            upload(fleet, 0, &blob)?;
            anyhow::Ok(chunks_of(fleet, &blob)?.is_some())
        };
        ensure!(is_chunking(&fleet)?);

        // A search lasts for a second. If the kill comes too late, the purge is repeated.
        let mut round = 0;
        until("a kill during the search", TIMEOUT, || {
            round += 1;
            let hash = Digest::of(&sample(round, 32)).hex();
            let admin = fleet.node(2).admin.clone();
            let searches = |fleet: &Fleet| {
                let log = fs::read_to_string(fleet.node(2).log())?;
                anyhow::Ok(log.matches("searching for the chunks").count())
            };
            let before = searches(&fleet)?;
            let purge =
                fleet.spawn_weir(2, &["blob", "purge", &hash, "--yes", "--node", &admin])?;
            until("the search", STEP_TIMEOUT, || {
                Ok((searches(&fleet)? > before).then_some(()))
            })?;
            fleet.kill(2);
            drop(purge);
            fleet.wait_other_leader(2)?;
            if !run_weir(&fleet, 0, &["blob", "purges", "--json"])?.contains(&hash) {
                return Ok(Some(()));
            }
            fleet.start_node(2)?;
            fleet.wait_settled().map(|()| None)
        })?;
        until("chunking to resume", STEP_TIMEOUT * 2, || {
            // Each attempt stores a megabyte.
            thread::sleep(Duration::from_secs(2));
            Ok(is_chunking(&fleet)?.then_some(()))
        })
    });
}
