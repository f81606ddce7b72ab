//! An S3 server for one test: SeaweedFS from conda-forge, on loopback, with one bucket. With
//! `WEIR_S3_SERVER=minio` it is MinIO, and with `ceph` it is Debian's `radosgw`.

mod bucket;
mod shared;

use std::{
    env, fs,
    net::SocketAddr,
    ops::Deref,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use serde_json::json;

pub use self::{bucket::Bucket, shared::SharedStorage};
use crate::{
    Trial,
    harness::{conda, installed, ports, process::Process, tools::require, wait::until},
};

/// The secret key that the server accepts. It is distinctive, so that tests can search for leaks.
pub const SECRET_KEY: &str = "wJalr-secret-of-the-test-bucket-7MDENG";

/// The id of [`SECRET_KEY`].
pub const ACCESS_KEY: &str = "weir-test";

/// The servers in the SeaweedFS process. Each has an HTTP port and a gRPC port.
const SERVERS: [&str; 4] = ["s3", "master", "volume", "filer"];

/// SeaweedFS delays writes for the first 15 s after each start.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// An S3 implementation, with the path at which it is installed.
enum Server {
    SeaweedFs(PathBuf),
    Minio(PathBuf),
    /// The root of the unpacked packages.
    Ceph(PathBuf),
}

impl Server {
    fn install(trial: &Trial) -> Result<Self> {
        let prefix = |name: &str, package| conda::environment(trial, name, &[package], |_| Ok(()));
        Ok(match env::var("WEIR_S3_SERVER").as_deref() {
            Ok("minio") => Self::Minio(
                prefix("minio-2025.01.20", "minio-server=2025.01.20.14.49.07")?.join("bin/minio"),
            ),
            Ok("ceph") => {
                let packages = [
                    "radosgw",
                    "ceph-mon",
                    "ceph-osd",
                    "ceph-base",
                    "ceph-common",
                ];
                Self::Ceph(installed::from_debian(trial, "ceph", &packages)?)
            }
            Ok("seaweedfs" | "") | Err(_) => {
                Self::SeaweedFs(prefix("seaweedfs-4.18", "seaweedfs=4.18")?.join("bin/weed"))
            }
            Ok(other) => bail!("WEIR_S3_SERVER is {other}; expected seaweedfs, minio or ceph"),
        })
    }
}

/// Installs the server, for a test that starts it in a network without package repositories.
pub fn install(trial: &Trial) -> Result<()> {
    Server::install(trial).map(drop)
}

/// A running server. Dropping it kills the process. It dereferences to its [`Bucket`].
pub struct ObjectStorage {
    trial: Trial,
    server: Server,
    bucket: Bucket,
    dir: PathBuf,
    /// The HTTP and gRPC addresses of each of [`SERVERS`].
    ports: [SocketAddr; 8],
    process: Option<Process>,
}

impl ObjectStorage {
    /// Starts a server with an empty bucket, and waits until it accepts writes.
    pub fn start(trial: &Trial) -> Result<Self> {
        let mut storage = Self::spawn(trial)?;
        storage.wait_ready()?;
        Ok(storage)
    }

    /// Like [`start`](Self::start), but returns immediately, so that a test can use the 15 s of
    /// startup. Call [`wait_ready`](Self::wait_ready) before writing.
    pub fn spawn(trial: &Trial) -> Result<Self> {
        let curl = require("curl", "curl")?;
        let server = Server::install(trial)?;
        let ports = ports::free::<8>()?;
        let dir = trial.dir().join(format!("s3-{}", ports[0].port()));
        fs::create_dir_all(dir.join("data"))?;
        let identities = json!({"identities": [{
            "name": "test",
            "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        fs::write(dir.join("s3.json"), identities.to_string())?;
        let mut storage = Self {
            trial: trial.clone(),
            server,
            bucket: Bucket::new(curl, ports[0], dir.clone()),
            dir,
            ports,
            process: None,
        };
        write_credentials(&storage.credentials_file(), SECRET_KEY)?;
        storage.launch()?;
        Ok(storage)
    }

    /// Waits until the server accepts writes.
    pub fn wait_ready(&mut self) -> Result<()> {
        // The very first write is exempt from the delay after a start, so it proves nothing.
        for _ in 0..2 {
            until("the S3 server to accept writes", START_TIMEOUT, || {
                self.running()?.ensure_still_running()?;
                // This fails if the bucket exists. Any other cause also fails the write below.
                let _ = self.request("", &["--request", "PUT"]);
                let write = ["--request", "PUT", "--data", "ready"];
                Ok(self.request("/ready", &write).ok())
            })?;
        }
        Ok(())
    }

    /// Kills the server. Connections are refused until [`restart`](Self::restart).
    pub fn kill(&mut self) {
        self.process = None;
        // No option moves these sockets, and a killed server leaves them behind.
        for (server, ports) in SERVERS.iter().zip(self.ports.chunks(2)) {
            let port = ports[1].port();
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{server}-grpc-{port}.sock"));
        }
    }

    /// Starts the server again with its objects and ports, and waits until it accepts writes.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        self.launch()?;
        self.wait_ready()
    }

    fn launch(&mut self) -> Result<()> {
        let command = match &self.server {
            Server::SeaweedFs(program) => self.seaweedfs(program),
            Server::Minio(program) => self.minio(program),
            Server::Ceph(root) => self.ceph(root),
        };
        let log = self.dir.join("server.log");
        self.process = Some(Process::spawn(&self.trial, "S3 server", command, &log)?);
        Ok(())
    }

    fn ceph(&self, root: &Path) -> Command {
        let mut command = Command::new("bash");
        command.args(["-c", include_str!("ceph.sh"), "ceph.sh"]);
        command.current_dir(&self.dir).arg(root);
        command.args(self.ports[..2].iter().map(ToString::to_string));
        command.args([ACCESS_KEY, SECRET_KEY]);
        command
    }

    fn minio(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("HOME", &self.dir).envs([
            ("MINIO_ROOT_USER", ACCESS_KEY),
            ("MINIO_ROOT_PASSWORD", SECRET_KEY),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
            ("MINIO_CALLHOME_ENABLE", "off"),
        ]);
        command.args(["server", "--address", &self.ports[0].to_string()]);
        command.args(["--console-address", &self.ports[1].to_string()]);
        command.arg(self.dir.join("data"));
        command
    }

    fn seaweedfs(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        // Use relative paths, since the path of a Unix socket has at most 107 bytes.
        command.current_dir(&self.dir).args([
            "server",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
            "-master.peers=none",
            "-master.volumeSizeLimitMB=256",
            "-volume.max=32",
            "-volume.minFreeSpace=0",
            "-volume.preStopSeconds=0",
            "-filer.localSocket=filer.sock",
            "-s3",
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
            "-s3.config=s3.json",
        ]);
        command.arg(format!("-dir={}", self.dir.join("data").display()));
        for (server, ports) in SERVERS.iter().zip(self.ports.chunks(2)) {
            command.arg(format!("-{server}.port={}", ports[0].port()));
            command.arg(format!("-{server}.port.grpc={}", ports[1].port()));
        }
        command
    }

    fn running(&mut self) -> Result<&mut Process> {
        self.process.as_mut().context("the S3 server was killed")
    }
}

impl Deref for ObjectStorage {
    type Target = Bucket;

    fn deref(&self) -> &Bucket {
        &self.bucket
    }
}

impl Drop for ObjectStorage {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Writes a credentials file with the server's access key and any secret key.
pub fn write_credentials(file: &Path, secret_key: &str) -> Result<()> {
    let keys = format!("aws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {secret_key}");
    Ok(fs::write(file, format!("[default]\n{keys}\n"))?)
}
