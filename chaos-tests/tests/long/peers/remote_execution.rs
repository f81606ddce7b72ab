//! Weir as the CAS and action cache of Buildbarn's scheduler and worker, as in
//! docs/remote-execution.md.
//!
//! Protects: a remote build ends with the right outputs although nodes are killed, and its results
//! are hits afterwards.

use std::{fs, net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    faults::rig::namespace::loopback_only,
    harness::{
        balancer::Balancer,
        fleet::{Fleet, Options},
        ports,
        support::{one_node, sample},
        wait::until,
    },
    workloads::{
        bazel::{self, Version},
        client::BlockingClient,
    },
};

use super::{
    bazel::{Bazel, COMMAND_TIMEOUT},
    servers::{self, LARGE_MESSAGES, Peers, allow, listening, remote},
};

/// Timeout of a trial, including the installation.
const TIMEOUT: Duration = Duration::from_secs(1_800);

/// Four chains of actions, each of which appends a line to the output of the previous one. Each
/// action records in `PROGRESS` that it has run.
const BUILD: &str = r#"
[genrule(
    name = "make%d" % i,
    srcs = ["file%d" % (i - 4)] if i >= 4 else [],
    outs = ["file%d" % i],
    cmd = "sleep 0.5; (%s; echo %d) > $@; echo >> PROGRESS" % ("cat $<" if i >= 4 else "seq 300000", i),
) for i in range(60)]
"#;
const ACTIONS: usize = 60;

#[test]
fn a_remote_build_survives_killed_nodes() {
    Trial::run("remote-execution", TIMEOUT, |trial| {
        servers::programs()?;
        let installed = bazel::install(trial, Version::Nine)?;
        let _network = loopback_only()?;
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let balancer = Balancer::start(fleet.clients())?;
        let mut peers = Peers::new(trial, None)?;
        let cache = socket_of(&balancer.url)?;
        let scheduler = start_service(trial, &mut peers, cache)?;
        let progress = trial.dir().join("progress");
        let build = BUILD.replace("PROGRESS", &progress.display().to_string());
        let bazel = Bazel::new(trial, &installed, &build)?;
        let flags = [
            format!("--remote_cache=grpc://{cache}"),
            format!("--remote_executor=grpc://{scheduler}"),
            "--spawn_strategy=remote".into(),
        ];

        let mut build = bazel.begin_build(&flags)?;
        // Kill each node in turn, so that every connection is lost at some point.
        for node in 0..3 {
            until("actions to run", COMMAND_TIMEOUT, || {
                build.ensure_still_running()?;
                let done = fs::metadata(&progress).map_or(0, |metadata| metadata.len() as usize);
                Ok((done >= 5 + 15 * node).then_some(()))
            })?;
            if let Some(killed) = node.checked_sub(1) {
                fleet.start_all(&[killed])?;
            }
            fleet.kill(node);
        }
        let (built, strategies) = bazel.end_build(build)?;
        trial.step(format!("{strategies:?}"));
        ensure!(
            built.len() == ACTIONS && strategies.contains_key("remote"),
            "{strategies:?}"
        );
        for number in 0..ACTIONS {
            let lines = (1..=300_000).chain((number % 4..=number).step_by(4));
            let expected: String = lines.map(|line| format!("{line}\n")).collect();
            ensure!(
                built[&format!("file{number}")] == expected.as_bytes(),
                "file{number} is wrong"
            );
        }

        let (again, strategies) = bazel.end_build(bazel.begin_build(&flags)?)?;
        ensure!(
            again == built && strategies.get("remote cache hit") == Some(&ACTIONS),
            "{strategies:?}"
        );
        Ok(())
    });
}

/// Buildbarn's compressing client fails if the server ends an upload early, as the protocol allows.
#[test]
fn buildbarn_uploads_a_present_blob_with_compression() {
    Trial::run("buildbarn-compression", TIMEOUT, |trial| {
        servers::programs()?;
        let mut options = one_node(false);
        options.settings.push("api.drain_bytes=1GiB".into());
        let fleet = Fleet::on_loopback(trial, options)?;
        let cache = socket_of(&fleet.node(0).client)?;
        let mut peers = Peers::new(trial, None)?;
        let frontend = peers.storage(compressing(cache), remote(cache), LARGE_MESSAGES)?;
        let client = BlockingClient::at(&format!("http://{frontend}"))?;
        let blob = sample(1, 32 << 20);
        let name = client.write(blob.clone())?;
        client.write(blob.clone())?;
        ensure!(client.download(name)? == blob);
        Ok(())
    });
}

fn socket_of(url: &str) -> Result<SocketAddr> {
    Ok(url
        .strip_prefix("http://")
        .context("not plaintext")?
        .parse()?)
}

fn compressing(cache: SocketAddr) -> Value {
    let mut backend = remote(cache);
    backend["grpc"]["enableCompression"] = true.into();
    backend
}

/// Starts a scheduler, a worker and its runner. Returns the address for clients.
fn start_service(trial: &Trial, peers: &mut Peers<'_>, cache: SocketAddr) -> Result<SocketAddr> {
    let [clients, workers, runner] = ports::free()?;
    let config = json!({
        "clientGrpcServers": listening(clients),
        "workerGrpcServers": listening(workers),
        "contentAddressableStorage": remote(cache),
        "maximumMessageSizeBytes": LARGE_MESSAGES,
        "executeAuthorizer": allow(),
        "modifyDrainsAuthorizer": allow(),
        "killOperationsAuthorizer": allow(),
        "synchronizeAuthorizer": allow(),
        "predeclaredPlatformQueues": [{"platform": {}, "sizeClasses": [0]}],
        "platformQueueWithNoWorkersTimeout": "900s",
        "actionRouter": {"simple": {
            "platformKeyExtractor": {"static": {}},
            "initialSizeClassAnalyzer": {
                "defaultExecutionTimeout": "300s",
                "maximumExecutionTimeout": "300s",
            },
        }},
    });
    peers.configured("bb_scheduler", &config, Some(clients))?;

    let [build, files] = ["build", "files"].map(|name| trial.dir().join("worker").join(name));
    fs::create_dir_all(&build)?;
    fs::create_dir_all(&files)?;
    let config = json!({"buildDirectoryPath": build, "grpcServers": listening(runner)});
    peers.configured("bb_runner", &config, Some(runner))?;

    let config = json!({
        "blobstore": {"contentAddressableStorage": remote(cache), "actionCache": remote(cache)},
        "maximumMessageSizeBytes": LARGE_MESSAGES,
        "scheduler": {"address": workers},
        "inputDownloadConcurrency": 8,
        "outputUploadConcurrency": 8,
        "buildDirectories": [{
            "native": {
                "buildDirectoryPath": build,
                "cacheDirectoryPath": files,
                "maximumCacheFileCount": 100,
                "maximumCacheSizeBytes": 64 << 20,
                "cacheReplacementPolicy": "LEAST_RECENTLY_USED",
            },
            "runners": [{
                "endpoint": {"address": runner},
                "concurrency": 2,
                "platform": {},
                "workerId": {"name": "only"},
            }],
        }],
    });
    peers.configured("bb_worker", &config, None)?;
    Ok(clients)
}
