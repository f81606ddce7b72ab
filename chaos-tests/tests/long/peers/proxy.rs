//! Protects: `weir proxy` works in front of other projects' servers, with whatever they announce, and
//! with a message size limit that they do not announce.

use std::{net::SocketAddr, time::Duration};

use anyhow::Result;
use weir_chaos_tests::{
    Trial,
    harness::{local_proxy::Launch, random},
    workloads::client::BlockingClient,
};

use super::servers::{LARGE_MESSAGES, Peers, SMALL_MESSAGES};

/// Only a test that hangs reaches this timeout.
const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn blobs_of_each_size_pass_to_and_from_buildbarn() {
    Trial::run("proxy-buildbarn", TIMEOUT, |trial| {
        let mut peers = Peers::new(trial, None)?;
        for message_bytes in [SMALL_MESSAGES, LARGE_MESSAGES] {
            let [storage, _] = peers.buildbarn(message_bytes)?;
            write_and_read(trial, storage)?;
        }
        Ok(())
    });
}

#[test]
fn blobs_of_each_size_pass_to_and_from_bazel_remote() {
    Trial::run("proxy-bazel-remote", TIMEOUT, |trial| {
        let mut peers = Peers::new(trial, None)?;
        write_and_read(trial, peers.bazel_remote()?)
    });
}

/// Writes through a proxy, and reads directly, through the empty directory, and from the disk.
fn write_and_read(trial: &Trial, server: SocketAddr) -> Result<()> {
    let url = format!("http://{server}");
    let mut proxy = Launch::new(trial, &url)?.start()?;
    for size in [100, 500_000, 3 << 20, 9 << 20] {
        let client = BlockingClient::at(&proxy.url)?;
        let streamed = client.write(random::compressible(1, size).into())?;
        let batched = client.upload(random::compressible(2, size.min(1 << 20)).into())?;
        for through in [&url, &proxy.url.clone(), &proxy.url.clone()] {
            let client = BlockingClient::at(through)?;
            client.download(streamed)?;
            client.read_all(&[batched])?;
            proxy.restart(|_| Ok(()))?;
        }
    }
    Ok(())
}
