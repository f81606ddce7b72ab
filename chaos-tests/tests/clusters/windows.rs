//! Flow control windows of the client port.
//!
//! Protects: a distant client gets a wide window by default, and a configured window stays fixed.

use std::{future::poll_fn, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tokio::{net::TcpStream, time::sleep};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        runtime,
    },
};

const TIMEOUT: Duration = Duration::from_secs(120);
const UPLOAD_BYTES: usize = 12 << 20;

/// Uploads from a client whose first ping takes a second. Returns the largest number of bytes that
/// the node allowed it to send at once.
fn widest_window(trial: &Trial, settings: &[&str]) -> Result<usize> {
    let mut options = Options::plain();
    options.nodes = 1;
    options
        .settings
        .extend(settings.iter().map(ToString::to_string));
    let fleet = Fleet::on_loopback(trial, options)?;
    let url = &fleet.node(0).client;
    runtime::single_threaded()?.block_on(async {
        let socket = std::net::TcpStream::connect(url.trim_start_matches("http://"))?;
        socket.set_nonblocking(true)?;
        let watched = TcpStream::from_std(socket.try_clone()?)?;
        let socket = TcpStream::from_std(socket)?;
        let mut builder = h2::client::Builder::new();
        let handshake = builder.max_send_buffer_size(UPLOAD_BYTES).handshake(socket);
        let (mut client, connection) = handshake.await?;
        // The node's ping follows its first bytes, and is not read until the connection runs.
        watched.peek(&mut [0]).await?;
        sleep(Duration::from_secs(1)).await;
        tokio::spawn(connection);
        let request = http::Request::put(format!("{url}/kv/test/window")).body(())?;
        let (response, mut body) = client.send_request(request, false)?;
        let mut left = UPLOAD_BYTES;
        let mut widest = 0;
        body.reserve_capacity(left);
        while left > 0 {
            let allowed = poll_fn(|context| body.poll_capacity(context)).await;
            let allowed = allowed.context("the upload was reset")??.min(left);
            (left, widest) = (left - allowed, widest.max(allowed));
            body.send_data(Bytes::from(vec![7; allowed]), left == 0)?;
        }
        let status = response.await?.status();
        ensure!(status.is_success(), "{status}");
        Ok(widest)
    })
}

#[test]
fn a_distant_client_gets_a_wide_window() {
    Trial::run("windows-adaptive", TIMEOUT, |trial| {
        let widest = widest_window(trial, &[])?;
        ensure!(widest >= 1 << 20, "{widest} bytes");
        Ok(())
    });
}

#[test]
fn a_configured_window_does_not_grow() {
    Trial::run("windows-fixed", TIMEOUT, |trial| {
        let widest = widest_window(trial, &["api.upload_window_bytes=131072"])?;
        ensure!(widest <= 131_072, "{widest} bytes");
        Ok(())
    });
}
