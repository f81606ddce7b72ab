//! A real Kubernetes control plane on loopback, without machines.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::harness::{
    ports,
    process::Process,
    tools::require,
    wait::{eventually, until},
};

use super::tools::Tools;

const PACKAGES: [&str; 4] = [
    "kubernetes-server=1.34.3",
    "kubernetes-client=1.34.3",
    "etcd=3.4.16",
    "jq",
];

const START_LIMIT: Duration = Duration::from_secs(180);

/// Dropping it kills the servers.
pub(super) struct ControlPlane {
    pub(super) api: Api,
    pub(super) kubectl: PathBuf,
    _servers: [Process; 3],
}

/// A client of the API server that starts much faster than kubectl.
#[derive(Clone)]
pub(super) struct Api {
    url: String,
    /// A curl configuration with the CA and the token.
    credentials: PathBuf,
}

impl ControlPlane {
    /// Starts the servers, and points the tools at them.
    pub(super) fn start(tools: &mut Tools) -> Result<Self> {
        require("openssl", "openssl")?;
        require("curl", "curl")?;
        let programs = tools.install("kubernetes-1.34.3", &PACKAGES)?;
        let trial = &tools.trial;
        trial.step("starting the control plane");
        let dir = trial.dir().display();
        let spawn = |name: &str, arguments: &str| {
            let command = tools.command(&format!("{name} {arguments}"))?;
            Process::spawn(
                trial,
                name,
                command,
                &trial.dir().join(format!("{name}.log")),
            )
        };
        let [store, peer, server] = ports::free()?;
        let token = format!("{:032x}", rand::random::<u128>());
        let tokens = tools.file(format!("{token},admin,admin,system:masters\n"))?;
        tools.run(&format!("openssl genrsa -out {dir}/accounts.key 2048"))?;

        let arguments = format!(
            "--data-dir {dir}/etcd --listen-client-urls http://{store} --advertise-client-urls http://{store}
             --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer}
             --initial-cluster default=http://{peer}"
        );
        let etcd = spawn("etcd", &arguments)?;
        let arguments = format!(
            "--etcd-servers http://{store} --cert-dir {dir}/api --secure-port {}
             --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --endpoint-reconciler-type none
             --token-auth-file {tokens} --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/16
             --service-account-issuer https://{server} --service-account-key-file {dir}/accounts.key
             --service-account-signing-key-file {dir}/accounts.key",
            server.port()
        );
        let mut api_server = spawn("kube-apiserver", &arguments)?;

        let (url, ca) = (
            format!("https://{server}"),
            format!("{dir}/api/apiserver.crt"),
        );
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": ca}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        });
        fs::write(tools.kubeconfig(), kubeconfig.to_string())?;
        tools.run(&format!("chmod 600 {dir}/kubeconfig"))?;
        let credentials = format!("cacert = \"{ca}\"\noauth2-bearer = \"{token}\"\n");
        let credentials = tools.file(credentials)?.into();
        let api = Api { url, credentials };
        until("the API server", START_LIMIT, || {
            api_server.still_runs()?;
            Ok(api.request("GET", "/readyz", None).ok())
        })?;

        let arguments = format!(
            "--kubeconfig {dir}/kubeconfig --secure-port 0 --leader-elect=false
             --controllers statefulset,garbagecollector,serviceaccount"
        );
        let controllers = spawn("kube-controller-manager", &arguments)?;
        eventually("the controllers", START_LIMIT, || {
            api.get("serviceaccounts/default")
        })?;
        Ok(Self {
            api,
            kubectl: programs.join("kubectl"),
            _servers: [controllers, api_server, etcd],
        })
    }
}

impl Api {
    /// Reads a core resource of the default namespace.
    pub(super) fn get(&self, resource: &str) -> Result<Value> {
        let response = self.request("GET", &Self::path(resource), None)?;
        Ok(serde_json::from_slice(&response)?)
    }

    /// Changes a core resource of the default namespace.
    pub(super) fn send(&self, method: &str, resource: &str, body: &Value) -> Result<()> {
        self.request(method, &Self::path(resource), Some(body))?;
        Ok(())
    }

    fn path(resource: &str) -> String {
        format!("/api/v1/namespaces/default/{resource}")
    }

    fn request(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Vec<u8>> {
        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--show-error", "--fail-with-body"]);
        curl.args(["--noproxy", "*", "--max-time", "60", "--request", method]);
        curl.arg("--config").arg(&self.credentials);
        if let Some(body) = body {
            let header = match method {
                "PATCH" => "Content-Type: application/merge-patch+json",
                _ => "Content-Type: application/json",
            };
            curl.args(["--header", header, "--data", &body.to_string()]);
        }
        let output = curl.arg(format!("{}{path}", self.url)).output()?;
        ensure!(
            output.status.success(),
            "{method} {path}: {}",
            String::from_utf8_lossy(&[output.stderr, output.stdout].concat())
        );
        Ok(output.stdout)
    }
}
