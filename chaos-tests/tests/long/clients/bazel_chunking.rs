//! Bazel 8.7 with `--experimental_remote_cache_chunking`.
//!
//! Protects: after a small change to a large output, Bazel uploads and downloads only a small
//! fraction of it and gets the correct bytes; and Bazel's chunk boundaries match the server's.

use std::{
    fs,
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    path::PathBuf,
    process::Command,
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
    faults::rig::namespace::loopback_only,
    harness::{
        fleet::{Fleet, Options},
        process::Process,
        random,
        runtime::single_threaded,
    },
    workloads::{
        bazel::{self, Version},
        load::{
            connection::{Connection, upload_name},
            content::Digest,
        },
    },
};

/// Timeout of a trial, including the installation.
const TIMEOUT: Duration = Duration::from_secs(1_800);
const BUILD_TIMEOUT: Duration = Duration::from_secs(240);

/// Size of the output, which is large enough for the server to chunk a plain upload.
const OUTPUT_BYTES: usize = 48 << 20;

/// Maximum traffic after a small change: a few chunks of at most 1 MiB.
const MAX_DELTA_BYTES: usize = OUTPUT_BYTES / 10;

const BUILD: &str = r#"
genrule(name = "image", srcs = ["input"], outs = ["image.bin"], cmd = "(cat $<; echo end) > $@")
"#;

/// A TCP relay in front of a node that counts the bytes of both directions.
struct Relay {
    url: String,
    bytes: Arc<AtomicUsize>,
}

impl Relay {
    /// Starts a relay, whose threads run until the test process exits.
    fn start(node_url: &str) -> Result<Relay> {
        let node = node_url.trim_start_matches("http://").to_owned();
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let url = format!("grpc://{}", listener.local_addr()?);
        let bytes = Arc::<AtomicUsize>::default();
        let counter = bytes.clone();
        thread::spawn(move || -> io::Result<()> {
            loop {
                let client = listener.accept()?.0;
                let server = TcpStream::connect(&node)?;
                for (from, to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
                    let counter = counter.clone();
                    thread::spawn(move || forward(from, to, &counter));
                }
            }
        });
        Ok(Relay { url, bytes })
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, bytes: &AtomicUsize) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        bytes.fetch_add(count, Ordering::SeqCst);
        to.write_all(&buffer[..count])?;
    }
    to.shutdown(Shutdown::Write)
}

/// A machine with Bazel and a checkout of its own.
struct Machine<'a> {
    trial: &'a Trial,
    bazel: PathBuf,
    name: &'static str,
    relay: Relay,
    /// Whether the machine has a disk cache, uploads nothing, and must get every result from the
    /// cluster.
    is_reader: bool,
}

impl Machine<'_> {
    /// Builds the output for `input` and checks it. Returns the bytes exchanged with the cluster.
    fn build(&self, step: &str, input: &[u8]) -> Result<usize> {
        let home = self.trial.dir().join(self.name);
        let project = home.join("project");
        fs::create_dir_all(&project)?;
        fs::write(project.join("MODULE.bazel"), "")?;
        fs::write(project.join("BUILD"), BUILD)?;
        fs::write(project.join("input"), input)?;
        let mut command = Command::new(&self.bazel);
        command
            .current_dir(&project)
            .env("HOME", &home)
            .args(["--max_idle_secs=15", "build", "//:image", "--curses=no"])
            .args(["--spawn_strategy=local", "--noremote_cache_async"])
            .arg("--experimental_remote_cache_chunking")
            .arg(format!("--remote_cache={}", self.relay.url));
        if self.is_reader {
            command.arg("--noremote_upload_local_results");
            command.arg(format!("--disk_cache={}", home.join("disk").display()));
        }
        let log = home.join(format!("{step}.log"));
        let mut build = Process::spawn(self.trial, self.name, command, &log)?;
        let status = build.wait(BUILD_TIMEOUT)?;
        let printed = build.output();
        ensure!(status.success(), "bazel: {status}\n{printed}");
        ensure!(!printed.contains("Remote Cache:"), "{printed}");
        let is_hit = printed.contains("1 remote cache hit");
        ensure!(is_hit == self.is_reader, "{printed}");
        let built = Digest::of(&fs::read(project.join("bazel-bin/image.bin"))?);
        ensure!(built == Digest::of(&output_of(input)), "wrong output");
        let bytes = self.relay.bytes.swap(0, Ordering::SeqCst);
        (self.trial).step(format!("{}, {step}: {bytes} bytes", self.name));
        Ok(bytes)
    }
}

fn output_of(input: &[u8]) -> Vec<u8> {
    [input, b"end\n"].concat()
}

/// Returns the input with a few bytes inserted, which shifts all later bytes.
fn changed(input: &[u8]) -> Vec<u8> {
    let (head, tail) = input.split_at(input.len() / 3);
    [head, b"a small change", tail].concat()
}

/// Uploads a blob in one stream, so that the server chunks it.
fn upload_whole(url: &str, data: Vec<u8>) -> Result<()> {
    single_threaded()?.block_on(async {
        let node = Connection::at(0, url, BUILD_TIMEOUT)?;
        let name = upload_name(Digest::of(&data), 1);
        (node.write(&name, data.into(), 0).await).context("plain upload")
    })
}

#[test]
fn bazel_transfers_only_the_chunks_that_changed() {
    Trial::run("bazel-chunking", TIMEOUT, |trial| {
        let bazel = bazel::install(trial, Version::Eight)?.join("bazel");
        let _network = loopback_only()?;
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let urls = fleet.urls();
        let machine = |name, node: usize, is_reader| {
            anyhow::Ok(Machine {
                trial,
                bazel: bazel.clone(),
                name,
                relay: Relay::start(&urls[node])?,
                is_reader,
            })
        };
        let writer = machine("writer", 0, false)?;
        let reader = machine("reader", 1, true)?;
        let first = random::bytes(1, OUTPUT_BYTES);
        let second = changed(&first);
        for machine in [&writer, &reader] {
            let bytes = machine.build("first", &first)?;
            ensure!(bytes >= OUTPUT_BYTES, "only {bytes} bytes were transferred");
            let bytes = machine.build("changed", &second)?;
            ensure!(
                bytes < MAX_DELTA_BYTES,
                "a small change moved {bytes} bytes"
            );
        }

        // Bazel finds the server's chunks of a similar blob only if their boundaries match.
        let other = random::bytes(2, OUTPUT_BYTES);
        upload_whole(&urls[2], output_of(&other))?;
        let similar = changed(&other);
        let bytes = writer.build("similar", &similar)?;
        ensure!(
            bytes < MAX_DELTA_BYTES,
            "chunk boundaries differ: {bytes} bytes"
        );
        reader.build("similar", &similar).map(drop)
    });
}
