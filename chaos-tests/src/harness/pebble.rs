//! A private ACME CA for one trial: Pebble and a name server, in a network with only loopback.
//!
//! Pebble performs real validation, on port 443 of the first address that the name server returns.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use serde_json::json;

use crate::{
    Trial,
    faults::rig::{
        name_server::NameServer,
        namespace::{MachineGuard, Namespace},
    },
    harness::{
        process::Process,
        program,
        tools::{Missing, require},
        wait::eventually,
    },
};

/// URL of the ACME directory. The port can be fixed, because the network is private.
pub const DIRECTORY: &str = "https://127.0.0.1:14000/dir";
const ROOT_URL: &str = "https://127.0.0.1:15000/roots/0";

/// An address that a trial may forward to loopback. The directory's certificate also covers it.
pub const FROM_CONTAINERS: &str = "10.0.0.1";

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running CA. Dropping it kills the process.
pub struct Pebble {
    pub names: NameServer,
    namespace: Arc<Namespace>,
    process: Process,
    dir: PathBuf,
}

impl Pebble {
    /// Starts a CA whose certificates are valid for `validity`.
    pub fn start(trial: &Trial, validity: Duration) -> Result<Self> {
        let namespace = Namespace::with_mounts().and_then(|namespace| namespace.with_network());
        let namespace = namespace.map_err(|error| Missing(format!("no namespaces: {error}")))?;
        Self::start_in(trial, namespace, validity)
    }

    /// Like [`start`](Self::start), but in existing network and mount namespaces.
    pub fn start_in(trial: &Trial, namespace: Arc<Namespace>, validity: Duration) -> Result<Self> {
        let mut command = Command::new(require("pebble", "pebble")?);
        let curl = require("curl", "curl")?;
        let dir = trial.dir().join("pebble");
        fs::create_dir(&dir)?;
        let names = NameServer::start(&namespace, [127, 0, 0, 1].into(), &dir)?;

        let weir = text(&program::weir(trial)?);
        let issue = [
            "certs",
            "server",
            "127.0.0.1",
            FROM_CONTAINERS,
            "--dir",
            &text(&dir),
        ];
        namespace.command(&weir, &issue)?;
        let config = json!({"pebble": {
            "listenAddress": "127.0.0.1:14000",
            "managementListenAddress": "127.0.0.1:15000",
            "certificate": dir.join("127.0.0.1.pem"),
            "privateKey": dir.join("127.0.0.1.pem"),
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": validity.as_secs(),
        }});
        fs::write(dir.join("config.json"), config.to_string())?;
        command.arg("-config").arg(dir.join("config.json"));
        command.args(["-dnsserver", "127.0.0.1:53"]);
        // By default Pebble sleeps, rejects nonces and skips validations, all at random.
        command.env("PEBBLE_VA_NOSLEEP", "1");
        command.env("PEBBLE_WFE_NONCEREJECT", "0");
        command.env("PEBBLE_AUTHZREUSE", "0");
        let process = namespace.spawn(trial, "pebble", &command, &dir.join("pebble.log"))?;

        let pebble = Self {
            names,
            namespace,
            process,
            dir,
        };
        let ca = text(&pebble.directory_ca());
        let fetch = ["-fsS", "--noproxy", "*", "--cacert", &ca, ROOT_URL];
        let root = eventually("Pebble's root", START_TIMEOUT, || {
            pebble.namespace.command(&text(&curl), &fetch)
        })?;
        fs::write(pebble.root(), root)?;
        Ok(pebble)
    }

    /// Moves the calling thread, and what it starts, to the CA's network and name server.
    pub fn enter(&self) -> Result<MachineGuard> {
        self.namespace.enter_with_mounts()
    }

    /// Returns the CA certificate file of [`DIRECTORY`], for `outbound.ca`.
    #[must_use]
    pub fn directory_ca(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// Returns the file with the root of the certificates that Pebble issues.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.dir.join("root.pem")
    }

    /// Makes [`root`](Self::root) the only trusted system root in this namespace.
    pub fn trust_as_system_root(&self) -> Result<()> {
        let store = self.dir.join("system");
        fs::create_dir(&store)?;
        fs::copy(self.root(), store.join("ca-certificates.crt"))?;
        let mount = ["--bind", &text(&store), "/etc/ssl/certs"];
        self.namespace.command("mount", &mount).map(drop)
    }

    /// Returns the number of certificates that Pebble has issued.
    #[must_use]
    pub fn issued(&self) -> usize {
        self.process.output().matches("Issued certificate").count()
    }
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
