//! Outbound requests from a network whose only exit is an HTTP proxy. Only that proxy resolves the
//! `.test` names.
//!
//! Protects: upstreams, downloads, the archive and commands use the proxy when it is configured.

use std::{collections::BTreeSet, net::SocketAddr, process::Command, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        process::Process,
        program,
        support::{one_node, run_weir, sample, write_file},
        wait::eventually,
    },
    workloads::client::BlockingClient,
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The header for the credentials `me:s3cret`.
const AUTHORIZATION: &str = "Proxy-Authorization: Basic bWU6czNjcmV0\r\n";

/// A proxy that connects every tunnel to one server.
struct TunnelProxy {
    address: SocketAddr,
    targets: Arc<Mutex<BTreeSet<String>>>,
    _tasks: Runtime,
}

impl TunnelProxy {
    fn start(server_url: &str) -> Result<Self> {
        let server: SocketAddr = server_url.trim_start_matches("http://").parse()?;
        let tasks = Runtime::new()?;
        let listener = tasks.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let address = listener.local_addr()?;
        let targets = Arc::default();
        let seen = Arc::clone(&targets);
        tasks.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(tunnel(client, server, Arc::clone(&seen)));
            }
        });
        Ok(Self {
            address,
            targets,
            _tasks: tasks,
        })
    }

    fn has_seen(&self, target: &str) -> bool {
        self.targets.lock().contains(target)
    }
}

async fn tunnel(
    mut client: TcpStream,
    server: SocketAddr,
    seen: Arc<Mutex<BTreeSet<String>>>,
) -> Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(client.read_u8().await?.into());
    }
    if !head.contains(AUTHORIZATION) {
        return Ok(client.write_all(b"HTTP/1.1 407 No\r\n\r\n").await?);
    }
    let target = head.split(' ').nth(1).context("no target")?;
    seen.lock().insert(target.to_owned());
    let mut server = TcpStream::connect(server).await?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}

fn outside_cluster(trial: &Trial) -> Result<(Fleet, TunnelProxy)> {
    let mut options = Options {
        directory: "outside",
        ..one_node(false)
    };
    options.settings.push("listen.names=origin.test".into());
    let outside = Fleet::on_loopback(trial, options)?;
    let proxy = TunnelProxy::start(&outside.node(0).client)?;
    Ok((outside, proxy))
}

#[test]
fn a_node_reaches_upstreams_origins_and_buckets_through_its_proxy() {
    Trial::run("outbound-node", TIMEOUT, |trial| {
        let (outside, proxy) = outside_cluster(trial)?;
        let credentials = write_file(trial, "credentials", "me:s3cret\r\n")?;
        let mut options = one_node(false);
        options.settings.extend([
            format!("outbound.proxy=http://{}", proxy.address),
            format!("outbound.proxy_credentials={credentials}"),
            "outbound.proxy_resolves_downloads=true".into(),
        ]);
        let inside = Fleet::on_loopback(trial, options)?;
        let far = BlockingClient::of(outside.node(0))?;
        let near = BlockingClient::of(inside.node(0))?;

        let file = sample(1, 100_000);
        run_weir(
            &inside,
            0,
            &["settings", "set", "downloads.allow=http://origin.test"],
        )?;
        let url = format!("http://origin.test/cas/{}", far.upload(file.clone())?.hex());
        let downloaded = eventually("the download", STEP_TIMEOUT, || {
            near.read(near.fetch(&url)?)
        })?;
        ensure!(downloaded == file && proxy.has_seen("origin.test:80"));

        let artifact = sample(2, 100_000);
        far.push("urn:outside", far.upload(artifact.clone())?)?;
        run_weir(
            &inside,
            0,
            &["upstream", "add", "far", "http://upstream.test:1"],
        )?;
        let mirrored = eventually("the hit", STEP_TIMEOUT, || {
            near.read(near.fetch("urn:outside")?)
        })?;
        ensure!(mirrored == artifact && proxy.has_seen("upstream.test:1"));

        // The tunnel leads to a node, not to an S3 server, so this fails after it has connected.
        let keys = write_file(
            trial,
            "keys",
            "[default]\naws_access_key_id=a\naws_secret_access_key=b\n",
        )?;
        let endpoint = ["--endpoint", "http://bucket.test:2", "--credentials", &keys];
        let set = run_weir(
            &inside,
            0,
            &[&["archive", "set", "s3://weir"], &endpoint[..]].concat(),
        );
        ensure!(set.is_err() && proxy.has_seen("bucket.test:2"), "{set:?}");
        Ok(())
    });
}

#[test]
fn a_command_uses_the_proxy_of_the_environment_except_on_loopback() {
    Trial::run("outbound-command", TIMEOUT, |trial| {
        let (outside, proxy) = outside_cluster(trial)?;
        let doctor = |url: &str, choice: &str, password: &str| -> Result<(bool, String)> {
            let mut command = Command::new(program::weir(trial)?);
            command
                .env_clear()
                .args(["doctor", url])
                .env("WEIR_PROXY", choice);
            command.env(
                "http_proxy",
                format!("http://me:{password}@{}", proxy.address),
            );
            let log = trial.dir().join(format!("doctor-{choice}-{password}.log"));
            let mut process = Process::spawn(trial, "doctor", command, &log)?;
            Ok((process.wait(STEP_TIMEOUT)?.success(), process.output()))
        };
        let (is_ok, output) = doctor("http://cache.test:1", "environment", "s3cret")?;
        ensure!(is_ok && proxy.has_seen("cache.test:1"), "{output}");
        let (is_ok, output) = doctor("http://cache.test:1", "environment", "wr0ng")?;
        ensure!(
            !is_ok && output.contains("407") && !output.contains("wr0ng"),
            "{output}"
        );
        // Requests to loopback bypass the proxy, so the password does not matter.
        let (is_ok, output) = doctor(&outside.node(0).client, "environment", "unused")?;
        ensure!(is_ok, "{output}");
        Ok(())
    });
}
