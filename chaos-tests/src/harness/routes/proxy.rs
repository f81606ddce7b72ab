//! Runs a proxy with its sample configuration from `deploy/proxy`.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use super::{Host, Route, Setup};
use crate::{
    Trial,
    harness::{
        conda,
        fleet::{CLUSTER_NAME, Fleet},
        process::Process,
        program,
    },
};

/// The line of the TCP sample that enables the PROXY protocol when it is uncommented.
const SEND_PROXY: &str = "default-server send-proxy";

/// An installed proxy, and its sample.
pub(super) struct Proxy {
    route: Route,
    name: &'static str,
    program: PathBuf,
    file: &'static str,
    sample: String,
}

impl Proxy {
    /// Installs the route's proxy. Returns `None` for a route without one.
    pub(super) fn install(trial: &Trial, route: Route) -> Result<Option<Proxy>> {
        let Some(program) = route.required_program()? else {
            return Ok(None);
        };
        let (name, program, file) = match route {
            Route::Dns | Route::WeirProxy => return Ok(None),
            Route::Tcp => ("haproxy", program, "haproxy-tcp.cfg"),
            Route::Haproxy => ("haproxy", program, "haproxy.cfg"),
            Route::Nginx => ("nginx", program, "nginx.conf"),
            Route::Traefik => {
                let packages = ["traefik=3.7.1"];
                let prefix = conda::environment(trial, "traefik-3.7.1", &packages, |_| Ok(()))?;
                ("traefik", prefix.join("bin/traefik"), "traefik.yaml")
            }
        };
        let path = program::workspace().join("deploy/proxy").join(file);
        let sample = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        Ok(Some(Proxy {
            route,
            name,
            program,
            file,
            sample,
        }))
    }

    /// Returns the node setting that the sample's comments recommend.
    pub(super) fn trusted_proxies(&self, address: Ipv4Addr) -> Result<String> {
        let after = self.sample.split("[\"ADDRESS_OF_THIS_MACHINE ").nth(1);
        let mechanism = after.and_then(|after| after.split('"').next());
        let mechanism = mechanism.context("the sample does not explain trusted_proxies")?;
        Ok(format!("listen.trusted_proxies={address} {mechanism}"))
    }

    /// Writes the files that the sample names, and starts the proxy. The fleet's `weir certs`
    /// issues its certificate.
    pub(super) fn start(
        &self,
        fleet: &Fleet,
        host: &Host,
        cluster_ca: &Path,
        setup: &Setup,
    ) -> Result<Process> {
        let dir = fleet.trial().dir().join(self.name);
        fs::create_dir(&dir)?;
        fleet.certs(&["server", CLUSTER_NAME])?;
        let certificate = fleet.certificate(&format!("{CLUSTER_NAME}.pem"));
        fs::copy(&certificate, dir.join("cache.pem"))?;
        if self.name != "haproxy" {
            fs::copy(&certificate, dir.join("cache.key"))?;
        }
        if setup.has_wrong_ca {
            fs::copy(fleet.certificate("ca.pem"), dir.join("weir-ca.pem"))?
        } else {
            fs::copy(cluster_ca, dir.join("weir-ca.pem"))?
        };
        let usual = format!("/etc/{}", self.name);
        let mut text = self.sample.replace(&usual, &dir.to_string_lossy());
        if setup.trusts_proxy {
            text = text.replace(&format!("# {SEND_PROXY}"), SEND_PROXY);
        }
        let file = dir.join(self.file);
        fs::write(&file, text)?;
        let mut command = Command::new(&self.program);
        match self.route {
            Route::Nginx => {
                let globals = "daemon off; pid pid; error_log stderr warn;";
                command.args(["-e", "stderr", "-g", globals, "-p"]);
                command.arg(&dir).arg("-c")
            }
            Route::Traefik => command.arg("--configFile"),
            _ => command.arg("-f"),
        };
        command.arg(file);
        let log = dir.join("proxy.log");
        host.namespace
            .spawn(fleet.trial(), self.name, &command, &log)
    }
}
