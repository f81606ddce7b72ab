//! Large blobs, which nodes store as chunks.
//!
//! Protects: clients cannot tell a chunked blob from a whole one, except that another node can
//! resume its upload.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{Request, StatusCode, request::Builder};
use http_body_util::{BodyExt, Full};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt;
use tonic::body::Body;
use tower::ServiceExt;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        random,
        runtime::single_threaded,
        support::{ensure_contains, one_node, run_weir, sample, write_file},
        wait::{eventually, until},
    },
    workloads::{
        client::BlockingClient,
        load::{
            connection::{Connection, MESSAGE_BYTES, upload_name},
            content::Digest,
            verify,
        },
        requests,
    },
};
use weir_proto::{
    bytestream::{ReadRequest, WriteRequest, byte_stream_client::ByteStreamClient},
    reapi::{ActionResult, OutputFile},
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// `api.chunk_above_bytes` in most of these tests, and a size above it that fits into a batch.
const THRESHOLD: usize = 2 << 20;
const LARGE: usize = THRESHOLD + 77;

fn low_threshold(directory: &'static str) -> Options {
    let mut options = one_node(false);
    let threshold = format!("api.chunk_above_bytes={THRESHOLD}");
    options.settings.push(threshold);
    options.settings.push("api.compression=true".into());
    Options {
        directory,
        ..options
    }
}

fn large(seed: u64) -> (Digest, Bytes) {
    let data = random::compressible(seed, LARGE);
    (Digest::of(&data), data.into())
}

/// Sends a request to the HTTP API.
async fn http(node: &Connection, request: Builder, body: Bytes) -> Result<(StatusCode, Bytes)> {
    let request = request.header("content-length", body.len());
    let request = request.body(Body::new(Full::new(body)))?;
    let (head, body) = node.channel.clone().oneshot(request).await?.into_parts();
    Ok((head.status, body.collect().await?.to_bytes()))
}

async fn write_zstd(node: &Connection, digest: Digest, data: &[u8]) -> Result<()> {
    let request = WriteRequest {
        resource_name: format!("uploads/1/compressed-blobs/zstd/{digest}"),
        write_offset: 0,
        finish_write: true,
        data: zstd::encode_all(data, 1)?.into(),
    };
    let mut client = ByteStreamClient::new(node.channel.clone());
    client.write(tokio_stream::once(request)).await?;
    Ok(())
}

async fn read_zstd(node: &Connection, digest: Digest) -> Result<Vec<u8>> {
    let request = ReadRequest {
        resource_name: format!("compressed-blobs/zstd/{digest}"),
        ..ReadRequest::default()
    };
    let mut client = ByteStreamClient::new(node.channel.clone());
    let mut responses = client.read(request).await?.into_inner();
    let mut compressed = Vec::new();
    while let Some(response) = responses.message().await? {
        compressed.extend_from_slice(&response.data);
    }
    Ok(zstd::decode_all(&*compressed)?)
}

/// Reads a blob through every protocol, whole and in ranges.
async fn read_in_every_way(node: &Connection, digest: Digest, data: &Bytes) -> Result<()> {
    ensure!(node.find_missing(&[digest]).await?.is_empty());
    verify::whole(node, digest).await?;
    let batch = node.batch_read(&[digest]).await?.remove(0)?;
    ensure!(batch == *data, "BatchReadBlobs");
    ensure!(*data == read_zstd(node, digest).await?, "compressed-blobs");
    let path = format!("/cas/{}", digest.hex());
    let (status, body) = http(node, Request::get(&path), Bytes::new()).await?;
    ensure!(status == StatusCode::OK && body == *data, "GET: {status}");
    let (status, _) = http(node, Request::head(&path), Bytes::new()).await?;
    ensure!(status == StatusCode::OK, "HEAD: {status}");
    // The second range is longer than any chunk.
    for range in [0..1, 70_000..1_200_000, LARGE - 100..LARGE] {
        let from = range.start as u64;
        let to = range.end as u64;
        verify::part(node, digest, from..to, &data[range.clone()]).await?;
        let request = Request::get(&path).header("range", format!("bytes={from}-{}", to - 1));
        let (status, body) = http(node, request, Bytes::new()).await?;
        let is_right = status == StatusCode::PARTIAL_CONTENT && body == data[range.clone()];
        ensure!(is_right, "GET of {range:?}: {status}");
    }
    Ok(())
}

#[test]
fn a_chunked_blob_is_written_and_read_through_every_protocol() {
    Trial::run("chunked-protocols", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, low_threshold(""))?;
        let blobs = [1, 2, 3].map(large);
        let [streamed, compressed, put] = &blobs;
        single_threaded()?.block_on(async {
            let node = Connection::at(0, &fleet.node(0).client, STEP_TIMEOUT)?;
            let upload = upload_name(streamed.0, 1);
            node.write(&upload, streamed.1.clone(), 0).await?;
            write_zstd(&node, compressed.0, &compressed.1).await?;
            let request = Request::put(format!("/cas/{}", put.0.hex()));
            let (status, _) = http(&node, request, put.1.clone()).await?;
            ensure!(status.is_success(), "PUT: {status}");
            for (digest, data) in &blobs {
                read_in_every_way(&node, *digest, data).await?;
            }
            anyhow::Ok(())
        })?;

        trial.step("refs, results and values");
        let client = BlockingClient::of(fleet.node(0))?;
        client.push("urn:image", streamed.0)?;
        ensure!(client.fetch("urn:image")? == streamed.0);
        let result = ActionResult {
            output_files: vec![OutputFile {
                path: "image".into(),
                digest: Some(put.0.to_wire()),
                ..OutputFile::default()
            }],
            ..ActionResult::default()
        };
        let action = Digest::of(b"an action");
        client.store_result(action, result.clone())?;
        let found = client.result(action)?.map(|found| found.output_files);
        ensure!(found == Some(result.output_files), "{found:?}");
        let (_, value) = large(4);
        client.put_value("image", value.clone())?;
        ensure!(client.get_value("image")? == value);

        // The node would wait for this client's connection before it stops.
        drop(client);
        fleet.stop(0)?;
        fleet.ensure_chunked(&[0], &blobs.map(|(digest, _)| digest))
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn another_node_resumes_an_upload_whose_gateway_was_killed() {
        const SIZE: usize = 20 << 20;
        const SENT: usize = 18 << 20;
        Trial::run("chunked-resume", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
            let data = sample(1, SIZE);
            let digest = Digest::of(&data);
            let upload = upload_name(digest, 1);
            // The runtime's threads continue the upload while this thread waits.
            let runtime = Runtime::new()?;
            let (gateway, other) = {
                let _inside = runtime.enter();
                let connect = |node: usize| Connection::at(0, &fleet.node(node).client, TIMEOUT);
                (connect(0)?, connect(1)?)
            };
            let messages = (0..SENT)
                .step_by(MESSAGE_BYTES)
                .map(|offset| requests::write(&upload, &data, offset..offset + MESSAGE_BYTES));
            let messages =
                tokio_stream::iter(Vec::from_iter(messages)).chain(tokio_stream::pending());
            let mut client = ByteStreamClient::new(gateway.channel);
            runtime.spawn(async move { client.write(messages).await });
            let reported = until("progress that another node sees", STEP_TIMEOUT, || {
                // The query returns NOT_FOUND until the first progress is durable.
                let status = runtime.block_on(other.query_write(&upload)).ok();
                Ok(status.filter(|(committed, _)| *committed > 0))
            })?;

            fleet.kill(0);
            let (committed, complete) = eventually("the progress", STEP_TIMEOUT, || {
                Ok(runtime.block_on(other.query_write(&upload))?)
            })?;
            trial.step(format!("resuming at {committed}"));
            ensure!(!complete && (reported.0..=SENT as u64).contains(&committed));
            ensure!(runtime.block_on(other.find_missing(&[digest]))? == [digest]);
            runtime.block_on(other.write(&upload, data, committed))?;
            BlockingClient::of(fleet.node(2))?.download(digest)?;
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn chunks_of_an_isolated_instance_are_invisible_to_others() {
        Trial::run("chunked-isolated", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, low_threshold(""))?;
            let rules = "[[instance]]\nname = 'secret'\ncas = 'isolated'\n";
            let rules = write_file(trial, "access.toml", rules)?;
            run_weir(&fleet, 0, &["access", "set", &rules])?;
            let (digest, data) = large(1);
            single_threaded()?.block_on(async {
                let node = Connection::at(0, &fleet.node(0).client, STEP_TIMEOUT)?;
                let path = format!("/secret/cas/{}", digest.hex());
                let (status, _) = http(&node, Request::put(&path), data.clone()).await?;
                ensure!(status.is_success(), "PUT: {status}");
                let (_, body) = http(&node, Request::get(&path), Bytes::new()).await?;
                ensure!(body == data, "the isolated instance cannot read its blob");
                let shared = Request::get(format!("/cas/{}", digest.hex()));
                let (status, _) = http(&node, shared, Bytes::new()).await?;
                ensure!(status == StatusCode::NOT_FOUND, "GET: {status}");
                Ok(())
            })?;
            fleet.stop(0)?;
            fleet.ensure_chunked(&[0], &[digest])?;
            let mut stored = fleet.blobs(&[0])?.remove(0);
            stored.push(digest);

            fleet.start_all(&[0])?;
            single_threaded()?.block_on(async {
                let node = Connection::at(0, &fleet.node(0).client, STEP_TIMEOUT)?;
                let missing = node.find_missing(&stored).await?;
                ensure!(
                    missing.len() == stored.len(),
                    "only {missing:?} are missing"
                );
                Ok(())
            })
        });
    }

    #[test]
    #[ignore = "slow"]
    fn chunked_blobs_are_exported_whole_and_chunked_again_by_an_import() {
        Trial::run("chunked-export", TIMEOUT, |trial| {
            let fleet = Fleet::on_loopback(trial, low_threshold("here"))?;
            let (digest, data) = large(1);
            let client = BlockingClient::of(fleet.node(0))?;
            client.push("urn:image", client.write(data)?)?;
            let archive = trial.dir().join("archive").display().to_string();
            let exported = run_weir(&fleet, 0, &["ref", "export", &archive, "urn:*"])?;
            ensure_contains(&exported, "1 refs,")?;

            let mut destination = Fleet::on_loopback(trial, low_threshold("elsewhere"))?;
            let imported = destination.weir(
                0,
                &["import", &archive, &destination.node(0).client],
                STEP_TIMEOUT,
            )?;
            ensure_contains(&imported, "1 of 1 refs are set")?;
            let client = BlockingClient::of(destination.node(0))?;
            ensure!(client.fetch("urn:image")? == digest);
            client.download(digest)?;
            drop(client);
            destination.stop(0)?;
            destination.ensure_chunked(&[0], &[digest])
        });
    }
}
