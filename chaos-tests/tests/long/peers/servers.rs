//! Cache servers of other projects, started from prebuilt binaries.
//!
//! They listen only on loopback, and run in a cleared environment so that no variable can enable
//! tracing or metrics export.

use std::{
    env, fs,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Result;
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{ports, process::Process, tools::Missing, wait::until},
};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Buildbarn does not announce its message size limit. Bazel works with a limit below gRPC's
/// default, but BuildStream does not.
pub(super) const SMALL_MESSAGES: u64 = 2 << 20;
pub(super) const LARGE_MESSAGES: u64 = 16 << 20;

/// Running programs, which end when this is dropped.
pub(super) struct Peers<'a> {
    trial: &'a Trial,
    programs: PathBuf,
    /// The CA of the origins that they download from.
    ca: Option<&'a Path>,
    processes: Vec<Process>,
}

/// Returns the directory with the programs. The nightly workflow looks for the variable's name in
/// the error.
pub(super) fn programs() -> Result<PathBuf, Missing> {
    let advice = "Buildbarn and bazel-remote are missing: set WEIR_TEST_PEERS to their directory";
    let dir = env::var_os("WEIR_TEST_PEERS").map(PathBuf::from);
    dir.ok_or_else(|| Missing(advice.into()))
}

impl<'a> Peers<'a> {
    pub(super) fn new(trial: &'a Trial, ca: Option<&'a Path>) -> Result<Self> {
        Ok(Self {
            trial,
            programs: programs()?,
            ca,
            processes: Vec::new(),
        })
    }

    pub(super) fn bazel_remote(&mut self) -> Result<SocketAddr> {
        let [grpc, http] = ports::free()?;
        let dir = self
            .trial
            .dir()
            .join(format!("bazel-remote-{}", grpc.port()));
        let arguments = [
            format!("--dir={}", dir.display()),
            "--max_size=1".into(),
            "--experimental_remote_asset_api".into(),
            format!("--grpc_address={grpc}"),
            format!("--http_address={http}"),
        ];
        self.spawn("bazel-remote", &arguments, Some(grpc))?;
        Ok(grpc)
    }

    /// Starts bb-storage and bb-remote-asset with in-memory backends.
    pub(super) fn buildbarn(&mut self, message_bytes: u64) -> Result<[SocketAddr; 2]> {
        let storage = self.storage(in_memory(), in_memory(), message_bytes)?;
        let [assets] = ports::free()?;
        let config = json!({
            "grpcServers": listening(assets),
            "contentAddressableStorage": remote(storage),
            "assetCache": {"blobAccess": in_memory()},
            "fetcher": {"http": {}},
            "allowUpdatesForInstances": [""],
            "fetchAuthorizer": allow(),
            "pushAuthorizer": allow(),
            "maximumMessageSizeBytes": message_bytes,
        });
        self.configured("bb_remote_asset", &config, Some(assets))?;
        Ok([storage, assets])
    }

    /// Starts bb-storage with these backends.
    pub(super) fn storage(
        &mut self,
        blobs: Value,
        results: Value,
        message_bytes: u64,
    ) -> Result<SocketAddr> {
        let [socket] = ports::free()?;
        let config = json!({
            "grpcServers": listening(socket),
            "contentAddressableStorage": {
                "backend": blobs,
                "getAuthorizer": allow(),
                "putAuthorizer": allow(),
                "findMissingAuthorizer": allow(),
            },
            "actionCache": {"backend": results, "getAuthorizer": allow(), "putAuthorizer": allow()},
            "maximumMessageSizeBytes": message_bytes,
        });
        self.configured("bb_storage", &config, Some(socket))?;
        Ok(socket)
    }

    /// Starts a Buildbarn program with this configuration.
    pub(super) fn configured(
        &mut self,
        name: &str,
        config: &Value,
        socket: Option<SocketAddr>,
    ) -> Result<()> {
        let file = tempfile::Builder::new()
            .prefix(name)
            .tempfile_in(self.trial.dir())?;
        let (_, file) = file.keep()?;
        fs::write(&file, config.to_string())?;
        self.spawn(name, &[file.display().to_string()], socket)
    }

    fn spawn(
        &mut self,
        name: &str,
        arguments: &[String],
        socket: Option<SocketAddr>,
    ) -> Result<()> {
        let mut command = Command::new(self.programs.join(name));
        command.args(arguments).env_clear();
        command.envs(self.ca.map(|ca| ("SSL_CERT_FILE", ca)));
        let port = socket.map_or(0, |socket| socket.port());
        let log = self.trial.dir().join(format!("{name}-{port}.log"));
        let mut process = Process::spawn(self.trial, name, command, &log)?;
        until(format!("{name} to listen"), START_TIMEOUT, || {
            process.ensure_still_running()?;
            Ok(socket
                .is_none_or(|socket| TcpStream::connect(socket).is_ok())
                .then_some(()))
        })?;
        self.processes.push(process);
        Ok(())
    }
}

pub(super) fn allow() -> Value {
    json!({"allow": {}})
}

pub(super) fn listening(socket: SocketAddr) -> Value {
    json!([{"listenAddresses": [socket], "authenticationPolicy": allow()}])
}

/// Returns the configuration of a backend in another process.
pub(super) fn remote(socket: SocketAddr) -> Value {
    json!({"grpc": {"client": {"address": socket}}})
}

fn in_memory() -> Value {
    json!({"local": {
        "keyLocationMapInMemory": {"entries": 20_011},
        "keyLocationMapMaximumGetAttempts": 16,
        "keyLocationMapMaximumPutAttempts": 64,
        "oldBlocks": 2,
        "currentBlocks": 6,
        "newBlocks": 1,
        "blocksInMemory": {"blockSizeBytes": 16 << 20},
    }})
}
