//! A real Kubernetes control plane on loopback, without machines.

use std::{fs, time::Duration};

use anyhow::Result;
use serde_json::json;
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

const START_TIMEOUT: Duration = Duration::from_secs(600);

/// The running servers. Dropping this value kills them.
pub(super) struct ControlPlane {
    _servers: [Process; 3],
}

impl ControlPlane {
    /// Adds the servers and kubectl to the tools.
    pub(super) fn install(tools: &mut Tools) -> Result<()> {
        require("openssl", "openssl")?;
        tools.install("kubernetes-1.34.3", &PACKAGES)
    }

    /// Starts the servers with a comma-separated list of controllers, and points the tools at them.
    pub(super) fn start(tools: &Tools, controllers: &str) -> Result<Self> {
        let trial = &tools.trial;
        trial.step("starting the control plane");
        let dir = trial.dir().display();
        let [store, peer, server] = ports::free()?;
        let token = format!("{:032x}", rand::random::<u128>());
        let tokens = tools.file(format!("{token},admin,admin,system:masters\n"))?;
        tools.run(&format!("openssl genrsa -out {dir}/accounts.key 2048"))?;

        let arguments = format!(
            "--data-dir {dir}/etcd --listen-client-urls http://{store} --advertise-client-urls http://{store}
             --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer}
             --initial-cluster default=http://{peer}"
        );
        let etcd = tools.spawn("etcd", &arguments)?;
        let arguments = format!(
            "--etcd-servers http://{store} --cert-dir {dir}/api --secure-port {}
             --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --endpoint-reconciler-type none
             --token-auth-file {tokens} --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/16
             --service-account-issuer https://{server} --service-account-key-file {dir}/accounts.key
             --service-account-signing-key-file {dir}/accounts.key
             --kubelet-preferred-address-types InternalIP",
            server.port()
        );
        let mut api_server = tools.spawn("kube-apiserver", &arguments)?;

        let url = format!("https://{server}");
        let ca = format!("{dir}/api/apiserver.crt");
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
        until("the API server", START_TIMEOUT, || {
            api_server.ensure_still_running()?;
            Ok(tools.output("kubectl get --raw /readyz").ok())
        })?;

        let arguments = format!(
            "--kubeconfig {dir}/kubeconfig --secure-port 0 --leader-elect=false
             --controllers {controllers} --flex-volume-plugin-dir {dir}/flex"
        );
        let controllers = tools.spawn("kube-controller-manager", &arguments)?;
        eventually("the controllers", START_TIMEOUT, || {
            tools.get("serviceaccount default")
        })?;
        Ok(Self {
            _servers: [controllers, api_server, etcd],
        })
    }
}
