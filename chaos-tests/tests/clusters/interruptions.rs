//! Uploads that a client or a shutdown interrupts.
//!
//! Protects: every attempt of a resumed upload starts at a later offset, through any node; a
//! stopping node first fails its readiness checks, and then finishes its requests in flight.

use std::{
    io::{Read, Write},
    net::TcpStream,
    ops::Range,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Request, StatusCode};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{runtime::Runtime, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, body::Body};
use tower::ServiceExt;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{one_node, sample},
        wait::until,
    },
    workloads::{
        client::BlockingClient,
        load::{
            connection::{Connection, upload_name},
            content::Digest,
        },
        requests,
    },
};
use weir_proto::bytestream::{
    QueryWriteStatusRequest, WriteRequest, byte_stream_client::ByteStreamClient,
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Returns the write requests for a part of a blob.
fn messages(name: &str, data: &Bytes, part: Range<usize>) -> Vec<WriteRequest> {
    let message = |start| requests::write(name, data, start..part.end.min(start + 64 * KIB));
    part.clone().step_by(64 * KIB).map(message).collect()
}

/// Returns the committed offset that a node reports to a client behind an HTTP proxy.
async fn committed(node: &Connection, name: &str) -> Result<usize> {
    let mut request = tonic::Request::new(QueryWriteStatusRequest {
        resource_name: name.to_owned(),
    });
    let address = "192.0.2.7".parse()?;
    request.metadata_mut().insert("x-forwarded-for", address);
    let mut client = ByteStreamClient::new(node.channel.clone());
    let status = client.query_write_status(request).await?.into_inner();
    ensure!(
        !status.complete,
        "an unfinished upload is reported as complete"
    );
    Ok(status.committed_size.try_into()?)
}

/// Uploads at most `step` bytes through each node in turn. Returns the offsets of the attempts.
async fn upload_in_attempts(nodes: &[Connection], data: &Bytes, step: usize) -> Result<Vec<usize>> {
    let digest = Digest::of(data);
    let name = upload_name(digest, 1);
    let mut starts = vec![0];
    loop {
        let node = &nodes[starts.len() % nodes.len()];
        let start = starts[starts.len() - 1];
        let end = data.len().min(start + step);
        let attempt = tokio_stream::iter(messages(&name, data, start..end));
        let mut client = ByteStreamClient::new(node.channel.clone());
        match client.write(attempt).await {
            Ok(_) => return Ok(starts),
            Err(status) => ensure!(status.code() == Code::InvalidArgument, "{status}"),
        }
        let next = committed(node, &name).await?;
        ensure!(next > start, "no progress after {starts:?}");
        starts.push(next);
    }
}

#[test]
fn a_resumed_upload_advances_through_any_node() {
    Trial::run("resume-anywhere", TIMEOUT, |trial| {
        let options = Options {
            open: true,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let runtime = Runtime::new()?;
        let _inside = runtime.enter();
        let connect = |node| Connection::at(0, &fleet.node(node).client, TIMEOUT);
        let nodes = [connect(0)?, connect(1)?, connect(2)?];
        // The first blob is smaller than any chunk, the second is stored whole, and the third is
        // chunked. Only the first two need one extra attempt.
        for (size, step, attempts) in [
            (700 * KIB, 300 * KIB, 4),
            (5 * MIB, 2 * MIB, 4),
            (17 * MIB, 6 * MIB, 3),
        ] {
            let data = sample(size as u64, size);
            let starts = runtime.block_on(upload_in_attempts(&nodes, &data, step))?;
            ensure!(starts.len() == attempts, "{size} bytes from {starts:?}");
            let read = runtime.block_on(nodes[0].read(Digest::of(&data), 0, 0))?;
            ensure!(
                read == data,
                "the blob of {size} bytes has the wrong content"
            );
        }
        Ok(())
    });
}

#[test]
fn a_stopping_node_fails_its_checks_keeps_serving_and_finishes_its_calls() {
    Trial::run("shutdown", TIMEOUT, |trial| {
        let mut options = one_node(false);
        let settings = ["shutdown.delay_seconds=600", "shutdown.grace_seconds=600"];
        options.settings.extend(settings.map(String::from));
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let url = fleet.node(0).client.clone();
        let pid = fleet
            .node(0)
            .pid()
            .and_then(|pid| Pid::from_raw(pid as i32));
        let pid = pid.context("the node is not running")?;
        let runtime = Runtime::new()?;
        let channel = {
            let _inside = runtime.enter();
            Connection::at(0, &url, TIMEOUT)?.channel
        };
        let checks = || -> Result<[StatusCode; 2]> {
            let check = |path| -> Result<StatusCode> {
                let request = Request::get(path).body(Body::empty())?;
                Ok(runtime.block_on(channel.clone().oneshot(request))?.status())
            };
            Ok([check("/readyz")?, check("/readyz/quorum")?])
        };
        let wait_for = |status| {
            until(format!("checks with {status}"), STEP_TIMEOUT, || {
                Ok((checks()? == [status; 2]).then_some(()))
            })
        };
        wait_for(StatusCode::OK)?;

        let data = sample(1, 128 * KIB);
        let mut parts = messages(&upload_name(Digest::of(&data), 1), &data, 0..data.len());
        let (sender, receiver) = mpsc::channel(1);
        let mut client = ByteStreamClient::new(channel.clone());
        let upload =
            runtime.spawn(async move { client.write(ReceiverStream::new(receiver)).await });
        sender.blocking_send(parts.remove(0))?;
        drop(runtime.block_on(sender.reserve())?);

        kill_process(pid, Signal::TERM)?;
        wait_for(StatusCode::SERVICE_UNAVAILABLE)?;
        BlockingClient::at(&url)?.upload(sample(2, KIB))?;

        // The second signal ends the delay, and the grace period begins by closing idle
        // connections.
        let check = || -> Result<TcpStream> {
            let mut stream = TcpStream::connect(url.trim_start_matches("http://"))?;
            let mut status = [0; 12];
            stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: weir\r\n\r\n")?;
            stream.read_exact(&mut status)?;
            ensure!(status.ends_with(b"503"), "{}", status.escape_ascii());
            Ok(stream)
        };
        let mut idle = check()?;
        kill_process(pid, Signal::INT)?;
        idle.read_to_end(&mut Vec::new())?;
        check().context("a health check during the grace period")?;
        sender.blocking_send(parts.remove(0))?;
        drop(sender);
        runtime.block_on(upload)??;
        until("the exit", STEP_TIMEOUT, || {
            Ok(fleet.has_ended(0)?.then_some(()))
        })?;

        fleet.kill(0);
        fleet.start_all(&[0])?;
        ensure!(BlockingClient::at(&url)?.read(Digest::of(&data))? == data);
        Ok(())
    });
}
