//! Compression on the network: gzip for a real BuildStream, and zstd between nodes and for
//! `weir import` and `weir ref export`.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        ports,
        support::one_node,
    },
    workloads::{
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes},
        client::BlockingClient,
    },
};

const TIMEOUT: Duration = Duration::from_secs(600);

/// Starts a relay to a port of a node. Returns its URL, and its count of bytes in both directions.
fn counting_relay(node: SocketAddr) -> Result<(String, Arc<AtomicUsize>)> {
    delaying_relay(node, Duration::ZERO)
}

/// Like [`counting_relay`], but delays each piece of data.
fn delaying_relay(node: SocketAddr, delay: Duration) -> Result<(String, Arc<AtomicUsize>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    let relayed = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&relayed);
    thread::spawn(move || -> Result<()> {
        loop {
            let client = listener.accept()?.0;
            let server = TcpStream::connect(node)?;
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            forward(
                client.try_clone()?,
                server.try_clone()?,
                Arc::clone(&counter),
                delay,
            );
            forward(server, client, Arc::clone(&counter), delay);
        }
    });
    Ok((url, relayed))
}

fn forward(mut from: TcpStream, mut to: TcpStream, bytes: Arc<AtomicUsize>, delay: Duration) {
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            bytes.fetch_add(len, Ordering::SeqCst);
            thread::sleep(delay);
            if to.write_all(&buffer[..len]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

#[test]
fn buildstream_pulls_fewer_bytes_from_a_gzip_port_and_over_a_high_latency_link() {
    Trial::run("bst2-gzip", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let text = (0..60_000).map(|line| format!("line {line} of a long build log\n"));
        let images = [("log".to_owned(), text.collect::<String>().into_bytes())];
        let project = Project::write_images(&trial.dir().join("project"), &images)?;
        let [plain, gzip] = ports::free()?;
        let mut options = Options {
            nodes: 1,
            cluster: vec!["replicas=1".into(), "write_quorum=1".into()],
            ..Options::plain()
        };
        options.settings.extend([
            format!("listen.client_extra=[\"{plain}\", \"{gzip}\"]"),
            format!("listen.gzip_ports=[{}]", gzip.port()),
        ]);
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let remotes = Remotes::artifacts(&fleet.node(0).client);
        let builder = Machine::new(trial, &bst, "builder", &remotes)?;
        builder
            .build(&project, "log.bst")?
            .ensure_none_failed("Push")?;
        let built = builder.checkout(&project, "log.bst")?;

        let pull = |name: &str, port: SocketAddr, delay_ms| -> Result<usize> {
            let (url, downloaded) = delaying_relay(port, Duration::from_millis(delay_ms))?;
            let reader = Machine::new(trial, &bst, name, &Remotes::artifacts(&url))?;
            reader.pull(&project, "log.bst", Deps::None)?;
            tree::same(&built, &reader.checkout(&project, "log.bst")?)?;
            Ok(downloaded.load(Ordering::SeqCst))
        };
        let near = pull("near", plain, 0)?;
        ensure!(near > 1_400_000, "{near} bytes from nearby");
        let far = pull("far", plain, 15)?;
        let gzip = pull("gzip", gzip, 0)?;
        fleet.configure("api.compression=false".into());
        fleet.stop(0)?;
        fleet.start_all(&[0])?;
        fleet.wait_members()?;
        let plain = pull("plain", plain, 15)?;
        ensure!(plain > 1_400_000, "{plain} bytes without gzip");
        ensure!(gzip < plain / 4, "{gzip} bytes with gzip, {plain} without");
        ensure!(
            far < plain / 4,
            "{far} bytes from far away, {plain} without gzip"
        );
        Ok(())
    });
}

#[test]
fn export_and_import_transfer_compressed_bytes() {
    Trial::run("export-zstd", TIMEOUT, |trial| {
        let elsewhere = Options {
            directory: "elsewhere",
            ..one_node(false)
        };
        let from = Fleet::on_loopback(trial, one_node(false))?;
        let to = Fleet::on_loopback(trial, elsewhere)?;
        let client = BlockingClient::of(from.node(0))?;
        let mut blobs = Vec::new();
        // The first blob fits into a batch, and the second needs a stream of several messages.
        for lines in [150_000, 500_000] {
            blobs.push(client.write("weir\n".repeat(lines).into())?);
            client.push(&format!("urn:{lines}"), blobs[blobs.len() - 1])?;
        }
        let relay = |url: &str| counting_relay(url.split_once("://").context("no URL")?.1.parse()?);
        let dir = trial.dir().join("export").display().to_string();
        let (admin, exported) = relay(&from.node(0).admin)?;
        from.weir(
            0,
            &["ref", "export", &dir, "urn:*", "--node", &admin],
            TIMEOUT,
        )?;
        let (url, imported) = relay(&to.node(0).client)?;
        to.weir(0, &["import", &dir, &url], TIMEOUT)?;
        for bytes in [exported, imported].map(|counter| counter.load(Ordering::SeqCst)) {
            ensure!((1..100_000).contains(&bytes), "{bytes} bytes");
        }
        BlockingClient::of(to.node(0))?.read_all(&blobs)
    });
}

fn peer_bytes(fleet: &Fleet, node: usize, direction: &str, zone: &str) -> Result<u64> {
    let (_, page) = fleet.get(node, "/metrics")?;
    let series = format!("weir_peer_bytes_total{{direction=\"{direction}\",zone=\"{zone}\"}} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&series));
    Ok(value.with_context(|| format!("no {series}"))?.parse()?)
}

#[test]
fn uploads_travel_compressed_and_the_metric_counts_them_by_zone() {
    const BLOB_BYTES: u64 = 8 << 20;
    Trial::run("zone-bytes", TIMEOUT, |trial| {
        let options = Options {
            // Nodes 0 and 2 share a zone.
            zones: vec!["a".into(), "b".into()],
            cluster: vec!["write_quorum=3".into()],
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let blob = "weir".repeat(BLOB_BYTES as usize / 4);
        BlockingClient::of(fleet.node(0))?.upload(blob.into())?;
        for (node, direction) in [(0, "sent"), (2, "received")] {
            let bytes = peer_bytes(&fleet, node, direction, "same")?;
            let is_compressed = (1..BLOB_BYTES / 2).contains(&bytes);
            ensure!(is_compressed, "node {node} {direction} {bytes}");
        }
        for (node, direction) in [(0, "sent"), (1, "received")] {
            let bytes = peer_bytes(&fleet, node, direction, "other")?;
            let is_compressed = (1..BLOB_BYTES / 2).contains(&bytes);
            ensure!(is_compressed, "node {node} {direction} {bytes}");
        }
        ensure!(peer_bytes(&fleet, 1, "received", "same")? == 0);
        Ok(())
    });
}
