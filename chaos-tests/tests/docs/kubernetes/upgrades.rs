//! `deploy/kubernetes/upgrade` on real nodes, which run as the chart's pods describe.
//!
//! Protects: an upgrade stops one node at a time and only when that is safe, stops at a pod that
//! does not come back, can be repeated and undone, and keeps data, credentials and names.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{
        process::Process,
        wait::{eventually, until},
    },
    program,
};

use super::{
    CHART, MANIFEST, RELEASED_MANIFEST, UPGRADE,
    control_plane::ControlPlane,
    installs::ADOPT,
    kubelet::{Kubelet, MISSING_IMAGE},
    sandbox::{Sandbox, address},
    tools::{HELM_4, Tools, list},
};
use crate::{LIMIT, root};

const PODS: [&str; 3] = ["weir-a-0", "weir-b-0", "weir-c-0"];

const STEP_LIMIT: Duration = Duration::from_secs(240);

#[test]
fn released_installation_is_upgraded_and_moves_to_helm() {
    Trial::run("kubernetes-migration", LIMIT, |trial| {
        let cluster = Cluster::start(trial)?;
        let tools = &cluster.tools;
        tools.run(&format!("kubectl apply --filename {RELEASED_MANIFEST}"))?;
        ensure!(tools.upgrade("")?.is_empty());
        let ca = cluster.store_value()?;

        trial.step("a derived capacity that would evict blobs stops the upgrade");
        let before = cluster.uids()?;
        let small = fs::read_to_string(root().join(MANIFEST))?.replace("460800MiB", "0MiB");
        let line = format!("{UPGRADE} --filename {}", tools.file(small)?);
        tools.rejects(&line, "this would lower the capacity of weir-")?;
        ensure!(cluster.uids()? == before);

        trial.step("applying the current manifest, twice");
        ensure!(tools.upgrade(&format!("--filename {MANIFEST}"))? == PODS);
        ensure!(tools.upgrade(&format!("--filename {MANIFEST}"))?.is_empty());
        cluster.check_value("weir-reads-headless.default.svc", &ca)?;

        trial.step("editing only its ConfigMap");
        let edited = fs::read_to_string(root().join(MANIFEST))?;
        let edited = edited.replace("WEIR_TLS__NAMES: ", "WEIR_TLS__NAMES: edited.example,");
        ensure!(tools.upgrade(&format!("--filename {}", tools.file(edited)?))? == PODS);
        cluster.check_value("edited.example", &ca)?;

        trial.step("moving to Helm, with a certificate for an external name");
        let certs = trial.dir().join("certs").display().to_string();
        let weir = program::weir(trial)?;
        let weir = weir.display();
        tools.run(&format!(
            "{weir} certs server cache.example.com --dir {certs}"
        ))?;
        let pem = format!("{certs}/cache.example.com.pem");
        let files = format!("--from-file=tls.crt={pem} --from-file=tls.key={pem}");
        tools.run(&format!("kubectl create secret generic public {files}"))?;
        let values = "{external: {hostname: cache.example.com}, tls: {secretName: public}}";
        let values = tools.file(values)?;
        tools.run(&format!(
            "helm install weir {CHART} --values {values} {ADOPT}"
        ))?;
        ensure!(tools.upgrade("")? == PODS);
        cluster.check_value("cache.example.com", &format!("{certs}/ca.pem"))?;
        cluster.check_value("weir", &ca)?;
        let config = cluster.weir("client-config")?;
        ensure!(
            config.contains("https://cache.example.com:8980"),
            "{config}"
        );
        let metrics = cluster.curl(&format!("http://{}:8982/metrics", address(PODS[1])?))?;
        ensure!(metrics.contains("weir_requests_seconds_count"));
        cluster.kubelet.finish()
    });
}

#[test]
fn upgrade_stops_at_an_unsafe_or_broken_pod_and_resumes() {
    Trial::run("kubernetes-failures", 2 * LIMIT, |trial| {
        let cluster = Cluster::start(trial)?;
        let tools = &cluster.tools;
        let values = |mut values: Value| -> Result<String> {
            values["shutdown"] = json!({"delaySeconds": 0});
            Ok(format!("--values {}", tools.file(values)?))
        };
        // With a tag, so that the default pull policy is the same for a re-created StatefulSet.
        let first = values(json!({"image": "weir:first"}))?;
        tools.run(&format!("helm install weir {CHART} {first}"))?;
        ensure!(tools.upgrade("")?.is_empty());
        let ca = cluster.store_value()?;

        trial.step("all pods are ready, but uploads need every node");
        cluster.weir("settings set write_quorum=3")?;
        let (before, next) = (cluster.uids()?, values(json!({"image": "weir:next"}))?);
        cluster.check_upgrade_stops(&next, "not safe to stop: weir-a-0, weir-b-0, weir-c-0")?;
        ensure!(cluster.uids()? == before);
        cluster.weir("settings set write_quorum=2")?;

        trial.step("a pod that is current already is skipped");
        tools.run("kubectl delete pod weir-b-0")?;
        ensure!(tools.upgrade(&next)? == ["weir-a-0", "weir-c-0"]);

        for (broken, state) in [
            (json!({"image": MISSING_IMAGE}), "ImagePullBackOff"),
            (
                json!({"settings": {"store": {"capacty": "80%"}}}),
                "CrashLoopBackOff",
            ),
            // The node starts and serves reads, but its peers reject it.
            (json!({"settings": {"tls": {"peer": "off"}}}), "Running"),
        ] {
            trial.step(format!("upgrading to {broken}, and back"));
            cluster.await_safe_to_stop(3)?;
            let before = cluster.uids()?;
            cluster.check_upgrade_stops(
                &values(broken)?,
                &format!("weir-a-0 is not ready ({state})"),
            )?;
            ensure!(cluster.uids()?[1..] == before[1..]);
            ensure!(tools.upgrade(&next)? == ["weir-a-0"]);
        }
        cluster.check_value("weir", &ca)?;

        trial.step("growing to two nodes per zone");
        let larger = values(json!({"image": "weir:next", "nodesPerZone": 2}))?;
        tools.rejects(&format!("{UPGRADE} {larger}"), "--cascade=orphan")?;
        tools.run("kubectl delete statefulset --selector app=weir --cascade=orphan")?;
        ensure!(tools.upgrade(&larger)?.is_empty());
        cluster.await_safe_to_stop(6)?;

        trial.step("restarting all six");
        tools.run("kubectl rollout restart statefulset --selector app=weir")?;
        ensure!(tools.upgrade(&larger)?.len() == 6);
        cluster.check_value("weir", &ca)?;
        cluster.kubelet.finish()
    });
}

/// Kubernetes with one machine and the join secret.
struct Cluster {
    tools: Tools,
    kubelet: Kubelet,
    client_prefix: String,
    _control_plane: ControlPlane,
}

impl Cluster {
    fn start(trial: &Trial) -> Result<Self> {
        let sandbox = Sandbox::new(trial)?;
        let mut tools = Tools::with_helm(trial, HELM_4)?;
        let control_plane = ControlPlane::start(&mut tools)?;
        let wrapper = sandbox.wrap_kubectl(&control_plane.kubectl)?;
        tools.directories.insert(0, wrapper);
        let secret = tools.file(tools.output("openssl rand -hex 32")?)?;
        tools.run(&format!(
            "kubectl create secret generic weir-join --from-file=secret={secret}"
        ))?;
        Ok(Self {
            tools,
            client_prefix: sandbox.client_prefix(),
            kubelet: Kubelet::start(trial, &control_plane.api, sandbox),
            _control_plane: control_plane,
        })
    }

    fn weir(&self, arguments: &str) -> Result<String> {
        let line = format!("kubectl exec weir-a-0 -- weir {arguments}");
        self.tools.output(&line)
    }

    fn curl(&self, arguments: &str) -> Result<String> {
        let curl = "curl --silent --show-error --fail --max-time 60";
        let line = format!("{} {curl} {arguments}", self.client_prefix);
        self.tools.output(&line)
    }

    /// Uploads a value with the credentials that the manual fetches. Returns the file of the CA.
    fn store_value(&self) -> Result<String> {
        let ca = self.tools.file(self.weir("client-config --print-ca")?)?;
        let token = self.weir("push-token")?;
        let token = self.tools.file(format!("Authorization: Bearer {token}"))?;
        let url = value_url("weir", PODS[0], &ca)?;
        self.curl(&format!(
            "--request PUT --data kept --header @{token} {url}"
        ))?;
        Ok(ca)
    }

    /// Checks that each node serves the value as `host`, with a certificate from `ca`.
    fn check_value(&self, host: &str, ca: &str) -> Result<()> {
        for pod in PODS {
            ensure!(self.curl(&value_url(host, pod, ca)?)? == "kept", "{pod}");
        }
        Ok(())
    }

    /// Interrupts an upgrade once it waits for `reason`. A second run must time out for that reason.
    fn check_upgrade_stops(&self, values: &str, reason: &str) -> Result<()> {
        let (trial, line) = (&self.tools.trial, format!("{UPGRADE} {values}"));
        let log = self.tools.file("")?;
        let mut first = Process::spawn(trial, UPGRADE, self.tools.command(&line)?, log.as_ref())?;
        until(reason, STEP_LIMIT, || {
            first.still_runs()?;
            Ok(first.output().contains(reason).then_some(()))
        })?;
        first.kill();
        let reason = format!("stopped after waiting 10 s: {reason}");
        self.tools.rejects(&format!("{line} --timeout 10"), &reason)
    }

    fn await_safe_to_stop(&self, nodes: usize) -> Result<()> {
        eventually(format!("{nodes} nodes that may stop"), STEP_LIMIT, || {
            let status: Value = serde_json::from_str(&self.weir("status --json")?)?;
            let safe = list(&status["safe_to_stop"]);
            ensure!(safe.len() == nodes, "{safe:?}: {}", status["weaker"]);
            Ok(())
        })
    }

    /// The UIDs of the pods, in the order of their names.
    fn uids(&self) -> Result<Vec<Value>> {
        let pods = self.tools.get("pods")?;
        let pods = list(&pods["items"]).iter();
        Ok(pods.map(|pod| pod["metadata"]["uid"].clone()).collect())
    }
}

/// The arguments of curl for the stored value at one pod.
fn value_url(host: &str, pod: &str, ca: &str) -> Result<String> {
    let resolve = format!("--resolve {host}:8980:{}", address(pod)?);
    Ok(format!(
        "--cacert {ca} {resolve} https://{host}:8980/kv/test/value"
    ))
}
