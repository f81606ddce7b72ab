//! Other cache servers, started from prebuilt binaries.
//!
//! They listen only on loopback. Their diagnostics ports, tracing and metrics export are off by
//! default, and they run with an empty environment so that no variable can enable them.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    faults::rig::Namespace,
    harness::{
        ports,
        process::{self, Process},
        wait::until,
    },
};

use super::servers::{Processes, Server, Weir};
use crate::common::{MIB, client::Address, launcher::Directory};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Capacity of a peer: far more than one round writes, so nothing is evicted. Buildbarn divides it
/// into 38 blocks, and an image has to fit into one. The files are sparse.
const CAPACITY_GIB: u64 = 100;

/// A deployment that is being started.
pub(super) struct Peer<'a> {
    trial: &'a Trial,
    /// The CA, and the file with the server's certificate and key.
    tls: Option<(PathBuf, PathBuf)>,
    logs: Vec<PathBuf>,
    processes: Vec<Process>,
    /// The namespace that ends the processes even if the benchmark is killed.
    parent: Arc<Namespace>,
    directory: Directory,
}

impl<'a> Peer<'a> {
    /// Prepares a peer that uses TLS if `weir` does. Weir's binary issues the certificate.
    pub(super) fn like(weir: Weir<'a>) -> Result<Self> {
        let directory = Directory::new(weir.trial, "peer")?;
        let certs = directory.0.join("certs");
        if weir.tls {
            let mut command = Command::new(weir.program);
            command.args(["certs", "server", "localhost", "127.0.0.1", "--dir"]);
            command.arg(&certs);
            let log = directory.0.join("certs.log");
            process::run(weir.trial, "weir certs", command, &log, START_TIMEOUT)?;
        }
        let files = (certs.join("ca.pem"), certs.join("localhost.pem"));
        Ok(Self {
            trial: weir.trial,
            tls: weir.tls.then_some(files),
            logs: Vec::new(),
            processes: Vec::new(),
            parent: Namespace::plain()?,
            directory,
        })
    }

    /// Starts bazel-remote without compression, which is faster than its default.
    pub(super) fn bazel_remote(mut self, program: &Path) -> Result<Server> {
        let [grpc, http] = ports::free()?;
        let mut arguments = vec![
            format!("--dir={}", self.directory.0.join("data").display()),
            format!("--max_size={CAPACITY_GIB}"),
            "--storage_mode=uncompressed".into(),
            "--access_log_level=none".into(),
            format!("--grpc_address={grpc}"),
            format!("--http_address={http}"),
        ];
        if let Some((_, identity)) = &self.tls {
            arguments.push(format!("--tls_cert_file={}", identity.display()));
            arguments.push(format!("--tls_key_file={}", identity.display()));
        }
        self.spawn("bazel-remote", program, &arguments, grpc)?;
        self.started(grpc, None)
    }

    /// Starts buildbox-casd, without TLS.
    pub(super) fn casd(mut self, program: &Path) -> Result<Server> {
        let [socket] = ports::free()?;
        let arguments = [
            format!("--bind={socket}"),
            "--log-level=error".into(),
            self.directory.0.join("data").display().to_string(),
        ];
        self.spawn("casd", program, &arguments, socket)?;
        self.started(socket, Some(socket))
    }

    /// Starts one storage daemon, or a frontend that mirrors to two. Also starts the asset service
    /// if `asset` is given.
    pub(super) fn buildbarn(
        mut self,
        storage: &Path,
        asset: Option<&Path>,
        is_mirrored: bool,
    ) -> Result<Server> {
        let (blobs, results) = if is_mirrored {
            let mut replica = |name| {
                let (blobs, results) = self.disks(name)?;
                let socket = self.daemon(name, storage, storage_config(blobs, results))?;
                self.remote(socket)
            };
            let mirror = json!({"mirrored": {
                "backendA": replica("a")?,
                "backendB": replica("b")?,
                "replicatorAToB": {"local": {}},
                "replicatorBToA": {"local": {}},
            }});
            (mirror.clone(), mirror)
        } else {
            self.disks("only")?
        };
        // Like Weir, this backend returns an action result only if the outputs exist.
        let results = json!({"completenessChecking": {
            "backend": results,
            "maximumTotalTreeSizeBytes": 16 * MIB,
        }});
        let socket = self.daemon("bb_storage", storage, storage_config(blobs, results))?;
        let mut refs = None;
        if let Some(asset) = asset {
            let config = json!({
                "contentAddressableStorage": self.remote(socket)?,
                "assetCache": {"blobAccess": self.disk("refs", 1, 1)?},
                // The service never downloads, so a ref that was not pushed is NOT_FOUND.
                "fetcher": {"error": {"code": 5, "message": "unknown ref"}},
                "allowUpdatesForInstances": [""],
                "fetchAuthorizer": allow(),
                "pushAuthorizer": allow(),
            });
            refs = Some(self.daemon("bb_remote_asset", asset, config)?);
        }
        self.started(socket, refs)
    }

    /// Starts a Buildbarn program on a free port.
    fn daemon(&mut self, name: &str, program: &Path, mut config: Value) -> Result<SocketAddr> {
        let [socket] = ports::free()?;
        let mut listener = json!({"listenAddresses": [socket], "authenticationPolicy": allow()});
        if let Some((_, identity)) = &self.tls {
            let pem = fs::read_to_string(identity)?;
            let pair = json!({"inline": {"certificate": pem, "privateKey": pem}});
            listener["tls"] = json!({"serverKeyPair": pair});
        }
        config["grpcServers"] = json!([listener]);
        config["maximumMessageSizeBytes"] = json!(16 * MIB);
        let file = self.directory.0.join(format!("{name}.jsonnet"));
        fs::write(&file, config.to_string())?;
        self.spawn(name, program, &[file.display().to_string()], socket)?;
        Ok(socket)
    }

    /// Returns the configuration of a Buildbarn backend in another process.
    fn remote(&self, socket: SocketAddr) -> Result<Value> {
        let mut client = json!({"address": socket});
        if let Some((ca, _)) = &self.tls {
            client["tls"] = json!({"serverCertificateAuthorities": fs::read_to_string(ca)?});
        }
        Ok(json!({"grpc": {"client": client}}))
    }

    /// Returns the configuration of the Buildbarn backends for blobs and for action results.
    fn disks(&self, name: &str) -> Result<(Value, Value)> {
        let blobs = self.disk(&format!("{name}-blobs"), CAPACITY_GIB, 3)?;
        Ok((blobs, self.disk(&format!("{name}-results"), 1, 1)?))
    }

    /// Returns the configuration of a persistent Buildbarn backend with the recommended settings.
    /// The validation cache avoids hashing a blob on every read.
    fn disk(&self, name: &str, gibibytes: u64, new_blocks: u32) -> Result<Value> {
        let path = |file| self.directory.0.join(name).join(file);
        fs::create_dir_all(path("state"))?;
        let file = |name, bytes: u64| json!({"file": {"path": path(name), "sizeBytes": bytes}});
        Ok(json!({"local": {
            "keyLocationMapOnBlockDevice": file("index", 64 << 20),
            "keyLocationMapMaximumGetAttempts": 16,
            "keyLocationMapMaximumPutAttempts": 64,
            "oldBlocks": 8,
            "currentBlocks": 24,
            "newBlocks": new_blocks,
            "blocksOnBlockDevice": {
                "source": file("blocks", gibibytes << 30),
                "spareBlocks": 3,
                "dataIntegrityValidationCache": {
                    "cacheSize": 200_000,
                    "cacheDuration": "14400s",
                    "cacheReplacementPolicy": "LEAST_RECENTLY_USED",
                },
            },
            "persistent": {"stateDirectoryPath": path("state"), "minimumEpochInterval": "300s"},
        }}))
    }

    /// Starts a program, and waits until it listens on `socket`.
    fn spawn(
        &mut self,
        name: &str,
        program: &Path,
        arguments: &[String],
        socket: SocketAddr,
    ) -> Result<()> {
        let mut command = Command::new("env");
        command.arg("-i").arg(program).args(arguments);
        let log = self.directory.0.join(format!("{name}.log"));
        let mut process = self.parent.spawn(self.trial, name, &command, &log)?;
        until(format!("{name} to listen"), START_TIMEOUT, || {
            process.ensure_still_running()?;
            Ok(TcpStream::connect(socket).ok())
        })?;
        self.logs.push(log);
        self.processes.push(process);
        Ok(())
    }

    fn started(self, socket: SocketAddr, refs: Option<SocketAddr>) -> Result<Server> {
        let address = Address::new(socket, self.tls.map(|(ca, _)| ca))?;
        Ok(Server {
            refs: refs.map(|socket| address.via(socket)),
            address,
            pids: self.processes.iter().map(Process::pid).collect(),
            logs: self.logs,
            peer_link: None,
            processes: Processes::Peer {
                _running: Box::new((self.processes, self.parent)),
                directory: self.directory,
            },
        })
    }
}

fn storage_config(blobs: Value, results: Value) -> Value {
    json!({
        "contentAddressableStorage": {
            "backend": blobs,
            "getAuthorizer": allow(),
            "putAuthorizer": allow(),
            "findMissingAuthorizer": allow(),
        },
        "actionCache": {"backend": results, "getAuthorizer": allow(), "putAuthorizer": allow()},
    })
}

fn allow() -> Value {
    json!({"allow": {}})
}
