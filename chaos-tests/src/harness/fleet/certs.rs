//! Certificates of a fleet with TLS, made by `weir certs`.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::Result;
use tonic::transport::{Certificate, ClientTlsConfig};

use super::Fleet;
use crate::harness::process;

const TIMEOUT: Duration = Duration::from_secs(60);

impl Fleet {
    /// Returns the path of a file in the directory of the fleet's CA, such as `ca.pem`.
    pub fn certificate(&self, file: &str) -> PathBuf {
        self.dir().join("certs").join(file)
    }

    /// Runs `weir certs`.
    pub fn certs(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.weir);
        command.arg("certs").args(words).arg("--dir");
        command.arg(self.dir().join("certs"));
        let log = self.dir().join("certs.log");
        process::run(&self.trial, "weir certs", command, &log, TIMEOUT)
    }

    /// Makes one certificate for all nodes, and configures them to use it.
    pub(super) fn set_up_certificates(&mut self) -> Result<()> {
        self.certs(&["server", "localhost", "127.0.0.1"])?;
        for (key, file) in [("certificate", "localhost.pem"), ("client_ca", "ca.pem")] {
            let setting = format!("tls.{key}={}", self.certificate(file).display());
            self.options.settings.push(setting);
        }
        Ok(())
    }

    pub(super) fn client_tls(&self) -> Result<ClientTlsConfig> {
        let ca = fs::read(self.certificate("ca.pem"))?;
        Ok(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)))
    }
}
