//! Tests in a complete Kubernetes cluster of one machine, on an isolated network.

mod images;
mod machine;
mod manual;
mod upgrades;

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    faults::rig::namespace::{NetworkGuard, loopback_only},
    harness::{program, tools::require, wait::eventually},
};

use self::machine::Machine;
use super::{
    control_plane::ControlPlane,
    tools::{HELM_4, Tools, list, name, text},
};

/// Only a test that hangs reaches these timeouts, even on a busy machine.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(5_400);
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// A running cluster. While it exists, the calling thread and the programs that the thread starts
/// are in the cluster's network.
struct Cluster {
    tools: Tools,
    _machine: Machine,
    _control_plane: ControlPlane,
    _network: NetworkGuard,
}

impl Cluster {
    /// Starts Kubernetes with the image of the program under test, and with these other images.
    fn start(trial: &Trial, others: &[(&str, PathBuf)]) -> Result<Self> {
        require("curl", "curl")?;
        drop(loopback_only()?);
        let mut tools = Tools::with_helm(trial, HELM_4)?;
        Machine::install(&mut tools)?;
        ControlPlane::install(&mut tools)?;
        tools
            .directories
            .extend(["/usr/sbin", "/sbin"].map(PathBuf::from));
        images::build_busybox(trial)?;
        images::build_weir(trial, images::CURRENT, &program::weir(trial)?)?;
        for (tag, program) in others {
            images::build_weir(trial, tag, program)?;
        }
        let network = loopback_only()?;
        let control_plane = ControlPlane::start(&tools, "*")?;
        Ok(Self {
            _machine: Machine::start(&tools)?,
            tools,
            _control_plane: control_plane,
            _network: network,
        })
    }

    fn weir(&self, arguments: &str) -> Result<String> {
        let line = format!("kubectl exec weir-a-0 -- weir {arguments}");
        self.tools.output(&line)
    }

    /// Waits until all pods of the StatefulSets are ready, and are exactly the nodes of a healthy
    /// cluster in which any node may stop. Returns the status.
    fn await_healthy(&self) -> Result<Value> {
        eventually("a healthy cluster", STEP_TIMEOUT, || {
            let objects = self.tools.get("statefulsets,pods")?;
            let objects = list(&objects["items"]).iter();
            let (pods, sets): (Vec<_>, Vec<_>) =
                objects.partition(|object| object["kind"] == "Pod");
            let wanted = sets
                .iter()
                .filter_map(|set| set["spec"]["replicas"].as_u64());
            ensure!(wanted.sum::<u64>() == pods.len() as u64, "a pod is missing");
            for pod in &pods {
                ensure!(is_serving(pod), "{} is not ready", name(pod));
            }
            let status: Value = serde_json::from_str(&self.weir("status --json")?)?;
            let counts = ["nodes", "safe_to_stop"].map(|key| list(&status[key]).len());
            let is_healthy = counts == [pods.len(); 2] && list(&status["weaker"]).is_empty();
            ensure!(is_healthy, "{}", self.weir("status")?);
            Ok(status)
        })
    }

    /// Returns the address of `pod/NAME` or `service/NAME`.
    fn address(&self, object: &str) -> Result<String> {
        let object = self.tools.get(object)?;
        let address = object["status"]["podIP"].as_str();
        Ok(address.unwrap_or(text(&object["spec"]["clusterIP"])).into())
    }

    fn curl(&self, arguments: &str) -> Result<String> {
        let curl = "curl --silent --show-error --fail --max-time 60";
        self.tools.output(&format!("{curl} {arguments}"))
    }

    /// Requests the value `key` from a pod or a Service, as `host`. `options` must name the CA.
    fn request(&self, object: &str, host: &str, key: &str, options: &str) -> Result<String> {
        let resolve = format!("--resolve {host}:8980:{}", self.address(object)?);
        self.curl(&format!(
            "{options} {resolve} https://{host}:8980/kv/test/{key}"
        ))
    }
}

/// Returns `true` if the pod is ready and has not been deleted.
fn is_serving(pod: &Value) -> bool {
    let mut conditions = list(&pod["status"]["conditions"]).iter();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        && pod["metadata"]["deletionTimestamp"].is_null()
}
