//! Bazel 9 with `--experimental_remote_downloader`.
//!
//! Protects: the cluster downloads a file once, and a clean machine gets it through another node
//! after the origin is gone; the rule's header reaches the origin and is never logged.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::TcpListener,
    path::Path,
    process::Command,
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    faults::rig::namespace::loopback_only,
    harness::{
        fleet::{Fleet, Options},
        process::Process,
    },
    workloads::bazel::{self, Version},
};

/// Timeout of a trial, including the installation.
const TIMEOUT: Duration = Duration::from_secs(1_800);
const BUILD_TIMEOUT: Duration = Duration::from_secs(240);

const FILE: &str = "a dependency\n";
const SHA256: &str = "a33de021fcf1ac9dd8a408d606490ae518411e3f49046317e806aa983177fac8";
const SECRET: &str = "token-for-the-origin";

const BUILD: &str = r#"
genrule(name = "copy", srcs = ["@dependency//:file"], outs = ["copy.txt"], cmd = "cp $< $@")
"#;

/// Starts an origin that serves one request and stops. Its thread returns the request.
fn start_origin() -> Result<(String, JoinHandle<io::Result<String>>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    let origin = thread::spawn(move || {
        let mut socket = BufReader::new(listener.accept()?.0);
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") && socket.read_line(&mut request)? > 0 {}
        let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", FILE.len());
        socket.get_mut().write_all((head + FILE).as_bytes())?;
        Ok(request)
    });
    Ok((url, origin))
}

/// Builds on a clean machine, and checks the output.
fn build(trial: &Trial, bazel: &Path, name: &str, origin: &str, node: &str) -> Result<()> {
    let home = trial.dir().join(name);
    let project = home.join("project");
    fs::create_dir_all(&project)?;
    let module = r#"use_repo_rule("//:fetch.bzl", "fetch")(name = "dependency")"#;
    let rule = format!(
        r#"
def _fetch(ctx):
    url = "{origin}/file"
    ctx.download(url, "file", sha256 = "{SHA256}", canonical_id = url, headers = {{"X-Token": "{SECRET}"}})
    ctx.file("BUILD", "exports_files(['file'])")

fetch = repository_rule(_fetch)
"#
    );
    fs::write(project.join("MODULE.bazel"), module)?;
    fs::write(project.join("fetch.bzl"), rule)?;
    fs::write(project.join("BUILD"), BUILD)?;
    let cache = node.replacen("http", "grpc", 1);
    let mut command = Command::new(bazel);
    command
        .current_dir(&project)
        .env("HOME", &home)
        .args([
            "--batch",
            "build",
            "//:copy",
            "--curses=no",
            "--spawn_strategy=local",
        ])
        .arg("--noexperimental_remote_downloader_local_fallback")
        .arg(format!("--remote_cache={cache}"))
        .arg(format!("--experimental_remote_downloader={cache}"));
    let mut build = Process::spawn(trial, name, command, &home.with_extension("log"))?;
    let status = build.wait(BUILD_TIMEOUT)?;
    ensure!(status.success(), "bazel: {status}\n{}", build.tail());
    let copy = fs::read_to_string(project.join("bazel-bin/copy.txt"))?;
    ensure!(copy == FILE, "the output is {copy:?}");
    Ok(())
}

#[test]
fn a_clean_machine_gets_a_dependency_after_its_origin_is_gone() {
    Trial::run("bazel-downloader", TIMEOUT, |trial| {
        let bazel = bazel::install(trial, Version::Nine)?.join("bazel");
        let _network = loopback_only()?;
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let (url, origin) = start_origin()?;
        fleet.set(&format!("downloads.allow={url}"))?;

        build(trial, &bazel, "first", &url, &fleet.urls()[0])?;
        ensure!(origin.is_finished(), "the origin got no request");
        let request = origin.join().ok().context("the origin panicked")??;
        ensure!(request.contains("user-agent: weir/"), "{request}");
        ensure!(request.contains(SECRET), "{request}");

        build(trial, &bazel, "second", &url, &fleet.urls()[1])?;
        fleet.check_logs(SECRET)
    });
}
