//! `deploy/kubernetes/upgrade` with the plain manifest, and with failures.
//!
//! Protects: an upgrade stops one node at a time and only when that is safe, halts at a pod that
//! does not come back, can be repeated and undone, and preserves data, credentials and names.

use std::{collections::BTreeMap, fs};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{
        process::Process,
        program,
        support::sample,
        wait::{eventually, until},
    },
};

use super::{
    super::{
        CHART, MAINTENANCE, MANIFEST, RELEASED_MANIFEST, UPGRADE,
        installs::ADOPT,
        tools::{list, name},
    },
    Cluster, STEP_TIMEOUT, TRIAL_TIMEOUT, images, is_serving, machine,
};
use crate::root;

const PODS: [&str; 3] = ["weir-a-0", "weir-b-0", "weir-c-0"];

#[test]
#[ignore = "starts a Kubernetes cluster"]
fn released_installation_is_upgraded_and_moves_to_helm() {
    Trial::run("kubernetes-migration", TRIAL_TIMEOUT, |trial| {
        let cluster = Cluster::start(trial, &[])?;
        let tools = &cluster.tools;
        let watch = cluster.prepare()?;
        let released = adapt(RELEASED_MANIFEST)?;
        let current = adapt(MANIFEST)?;
        tools.run(&format!(
            "kubectl apply --filename {}",
            tools.file(released)?
        ))?;
        ensure!(tools.upgrade("")?.is_empty());
        let ca = cluster.store_value()?;

        trial.step("a derived capacity that would evict blobs stops the upgrade");
        let before = cluster.uids()?;
        let small = current.replace("460800MiB", "0MiB");
        let line = format!("{UPGRADE} --filename {}", tools.file(small)?);
        tools.rejects(&line, "this would lower the capacity of weir-")?;
        ensure!(cluster.uids()? == before);

        trial.step("applying the current manifest, twice");
        let manifest = format!("--filename {}", tools.file(&current)?);
        ensure!(tools.upgrade(&manifest)? == PODS);
        ensure!(tools.upgrade(&manifest)?.is_empty());
        cluster.check_value("weir-reads-headless.default.svc", &ca)?;

        trial.step("editing only its ConfigMap");
        let edited = current.replace("WEIR_TLS__NAMES: ", "WEIR_TLS__NAMES: edited.example,");
        ensure!(tools.upgrade(&format!("--filename {}", tools.file(edited)?))? == PODS);
        cluster.check_value("edited.example", &ca)?;

        trial.step("moving to Helm, with a certificate for an external name");
        let public_ca = cluster.issue_certificate("first")?;
        let values = tools.file(for_one_machine(json!({
            "external": {"hostname": "cache.example.com"},
            "tls": {"secretName": "public"},
            "storage": {"size": "500Gi"},
        })))?;
        tools.run(&format!(
            "helm install weir {CHART} --values {values} {ADOPT}"
        ))?;
        ensure!(tools.upgrade("")? == PODS);
        cluster.check_value("cache.example.com", &public_ca)?;
        cluster.check_value("weir", &ca)?;
        let config = cluster.weir("client-config")?;
        ensure!(
            config.contains("https://cache.example.com:8980"),
            "{config}"
        );
        let address = cluster.address("pod/weir-b-0")?;
        let metrics = cluster.curl(&format!("http://{address}:8982/metrics"))?;
        ensure!(metrics.contains("weir_requests_seconds_count"));

        trial.step("replacing the certificate in its Secret");
        let before = cluster.uids()?;
        let public_ca = cluster.issue_certificate("second")?;
        eventually("the new certificate", STEP_TIMEOUT, || {
            cluster.check_value("cache.example.com", &public_ca)
        })?;
        ensure!(cluster.uids()? == before);

        trial.step("losing a volume afterwards");
        cluster.await_healthy()?;
        tools.run("kubectl delete pvc data-weir-a-0 --wait=false")?;
        tools.run("kubectl delete pod weir-a-0")?;
        cluster.await_healthy()?;
        cluster.check_value("cache.example.com", &public_ca)?;
        check_stops(watch)
    });
}

#[test]
#[ignore = "starts a Kubernetes cluster"]
fn upgrade_stops_at_an_unsafe_or_broken_pod_and_resumes() {
    Trial::run("kubernetes-failures", TRIAL_TIMEOUT, |trial| {
        let cluster = Cluster::start(trial, &[])?;
        let tools = &cluster.tools;
        let watch = cluster.prepare()?;
        let values = |values: Value| -> Result<String> {
            Ok(format!("--values {}", tools.file(for_one_machine(values))?))
        };
        let first = values(json!({"podLabels": {"step": "first"}}))?;
        tools.run(&format!("helm install weir {CHART} {first}"))?;
        ensure!(tools.upgrade("")?.is_empty());
        let ca = cluster.store_value()?;

        trial.step("all pods are ready, but uploads need every node");
        cluster.weir("settings set write_quorum=3")?;
        let before = cluster.uids()?;
        let next = values(json!({}))?;
        cluster.check_upgrade_stops(&next, "not safe to stop: weir-a-0, weir-b-0, weir-c-0")?;
        ensure!(cluster.uids()? == before);
        cluster.weir("settings set write_quorum=2")?;

        trial.step("a pod that is current already is skipped");
        tools.run("kubectl delete pod weir-b-0")?;
        ensure!(tools.upgrade(&next)? == ["weir-a-0", "weir-c-0"]);

        for (broken, state) in [
            (
                json!({"image": "localhost/weir:missing"}),
                "ImagePullBackOff",
            ),
            (
                json!({"settings": {"store": {"capacty": "80%"}}}),
                "CrashLoopBackOff",
            ),
            // The node starts and serves reads, but its peers reject it.
            (json!({"settings": {"tls": {"peer": "off"}}}), "Running"),
        ] {
            trial.step(format!("upgrading to {broken}, and back"));
            cluster.await_healthy()?;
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
        // Without this label, the scheduler lets the nodes of a zone share the machine.
        tools.run("kubectl label node machine kubernetes.io/hostname-")?;
        let larger = values(json!({"nodesPerZone": 2}))?;
        tools.rejects(&format!("{UPGRADE} {larger}"), "--cascade=orphan")?;
        tools.run("kubectl delete statefulset --selector app=weir --cascade=orphan")?;
        ensure!(tools.upgrade(&larger)?.is_empty());
        ensure!(list(&cluster.await_healthy()?["nodes"]).len() == 6);

        trial.step("restarting all six");
        tools.run("kubectl rollout restart statefulset --selector app=weir")?;
        ensure!(tools.upgrade(&larger)?.len() == 6);
        cluster.check_value("weir", &ca)?;

        trial.step("a maintenance pod leaves its zone running, and an upgrade waits for it");
        cluster.await_healthy()?;
        let before = cluster.uids()?;
        tools.rejects(
            &format!("{MAINTENANCE} weir-a-2"),
            "no StatefulSet has the pod",
        )?;
        tools.run(&format!("{MAINTENANCE} weir-a-0"))?;
        let maintained = cluster.uids()?;
        ensure!(maintained[0] != before[0] && maintained[1..] == before[1..]);
        tools.run(&format!("{MAINTENANCE} --namespace default weir-a-0"))?;
        cluster.check_upgrade_stops(&larger, "weir-a-0 is a maintenance pod")?;
        ensure!(cluster.uids()? == maintained);
        tools.run("kubectl delete pod weir-a-0 --now")?;
        ensure!(tools.upgrade("")?.is_empty());
        check_stops(watch)
    });
}

/// A node pool with local disks is upgraded: each pod is evicted as soon as the disruption budget allows
/// it, and returns on an empty volume.
#[test]
#[ignore = "starts a Kubernetes cluster"]
fn no_pod_is_evicted_while_another_is_refilled() {
    Trial::run("kubernetes-evictions", TRIAL_TIMEOUT, |trial| {
        let cluster = Cluster::start(trial, &[])?;
        let tools = &cluster.tools;
        let _watch = cluster.prepare()?;
        let values = tools.file(for_one_machine(json!({})))?;
        tools.run(&format!("helm install weir {CHART} --values {values}"))?;
        cluster.await_healthy()?;
        let ca = tools.file(cluster.weir("client-config --print-ca")?)?;
        let token = cluster.weir("client-token create ci --may push")?;
        let options = format!("--cacert {ca} --oauth2-bearer {}", token.trim());
        let sent = tools.file("")?;
        let received = tools.file("")?;
        // A refill takes 40 seconds, which is longer than the start of a pod.
        let value = sample(1, 40 << 20);
        fs::write(&sent, &value)?;
        cluster.request(
            "pod/weir-a-0",
            "weir",
            "large",
            &format!("{options} --upload-file {sent}"),
        )?;
        cluster.weir("settings set repair.rate=1MiB/s")?;

        for pod in PODS {
            let eviction =
                json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}});
            let path = format!("/api/v1/namespaces/default/pods/{pod}/eviction");
            let evict = format!(
                "kubectl create --raw {path} --filename {}",
                tools.file(eviction)?
            );
            tools.run(&format!("kubectl delete pvc data-{pod} --wait=false"))?;
            eventually(format!("the eviction of {pod}"), STEP_TIMEOUT, || {
                tools.output(&evict)
            })?;
            trial.step(format!("{pod} is evicted"));
        }
        cluster.await_healthy()?;
        cluster.request(
            "pod/weir-a-0",
            "weir",
            "large",
            &format!("{options} --output {received}"),
        )?;
        ensure!(fs::read(received)? == value);
        Ok(())
    });
}

/// Returns a manifest with this cluster's zone and image, and resource requests that fit it.
fn adapt(manifest: &str) -> Result<String> {
    let mut text = fs::read_to_string(root().join(manifest))?;
    for (default, own) in [
        ("zone-a", machine::ZONE),
        ("zone-b", machine::ZONE),
        ("zone-c", machine::ZONE),
        ("image: weir", &format!("image: {}", images::CURRENT)),
        ("image: \"weir\"", &format!("image: {}", images::CURRENT)),
        ("cpu: \"1\"", "cpu: 100m"),
        ("memory: 4Gi", "memory: 1Gi"),
    ] {
        text = text.replace(default, own);
    }
    Ok(text)
}

/// Adds the values that this cluster needs, unless they are given.
fn for_one_machine(mut values: Value) -> Value {
    let zones = ["a", "b", "c"].map(|name| json!({"name": name, "kubernetesZone": machine::ZONE}));
    let requests = json!({"cpu": "100m", "memory": "256Mi"});
    for (key, value) in [
        ("image", json!(images::CURRENT)),
        ("zones", json!(zones)),
        ("storage", json!({"size": "2Gi"})),
        (
            "resources",
            json!({"requests": requests, "limits": {"memory": "1Gi"}}),
        ),
        ("shutdown", json!({"delaySeconds": 0})),
    ] {
        if values[key].is_null() {
            values[key] = value;
        }
    }
    values
}

/// Fails if the watch has seen a serving pod being deleted while another pod was not serving.
fn check_stops(mut watch: Process) -> Result<()> {
    watch.ensure_still_running()?;
    watch.kill();
    let mut serving = BTreeMap::new();
    let mut stops = 0;
    let events = watch.output();
    for pod in serde_json::Deserializer::from_str(&events).into_iter::<Value>() {
        let pod = match pod {
            Err(error) if error.is_eof() => break,
            pod => pod?,
        };
        let was_serving = serving.get(name(&pod)) == Some(&true);
        if was_serving && pod["metadata"]["deletionTimestamp"].is_string() {
            let is_alone = serving.values().all(|value| *value);
            ensure!(
                is_alone,
                "{} stopped too early; serving: {serving:?}",
                name(&pod)
            );
            stops += 1;
        }
        serving.insert(name(&pod).to_owned(), is_serving(&pod));
    }
    ensure!(stops >= PODS.len(), "the watch saw only {stops} pods stop");
    Ok(())
}

impl Cluster {
    /// Creates the join secret, and starts to watch the pods for [`check_stops`].
    fn prepare(&self) -> Result<Process> {
        let tools = &self.tools;
        let secret = tools.file(tools.output("openssl rand -hex 32")?)?;
        tools.run(&format!(
            "kubectl create secret generic weir-join --from-file=secret={secret}"
        ))?;
        let watch = tools.command("kubectl get pods --watch --output json")?;
        Process::spawn(&tools.trial, "the watch", watch, tools.file("")?.as_ref())
    }

    /// Puts a certificate for `cache.example.com` from a new CA into the Secret `public`. Returns the
    /// file of the CA.
    fn issue_certificate(&self, ca_name: &str) -> Result<String> {
        let tools = &self.tools;
        let weir = program::weir(&self.tools.trial)?;
        let certs = tools.trial.dir().join(ca_name);
        let weir = weir.display();
        let certs = certs.display();
        tools.run(&format!(
            "{weir} certs server cache.example.com --dir {certs}"
        ))?;
        let pem = fs::read_to_string(format!("{certs}/cache.example.com.pem"))?;
        let secret = tools.file(json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "public"},
            "stringData": {"tls.crt": pem, "tls.key": pem},
        }))?;
        tools.run(&format!("kubectl apply --filename {secret}"))?;
        Ok(format!("{certs}/ca.pem"))
    }

    /// Uploads a value with the credentials that the manual fetches. Returns the file of the CA.
    fn store_value(&self) -> Result<String> {
        self.await_healthy()?;
        let ca = self.tools.file(self.weir("client-config --print-ca")?)?;
        let token = self.weir("client-token create ci --may push")?;
        let token = self.tools.file(format!("Authorization: Bearer {token}"))?;
        let upload = format!("--cacert {ca} --request PUT --data kept --header @{token}");
        self.request("pod/weir-a-0", "weir", "value", &upload)?;
        Ok(ca)
    }

    /// Checks that each node serves the value as `host`, with a certificate from `ca`.
    fn check_value(&self, host: &str, ca: &str) -> Result<()> {
        for pod in PODS {
            let value = self.request(
                &format!("pod/{pod}"),
                host,
                "value",
                &format!("--cacert {ca}"),
            );
            ensure!(value? == "kept", "{pod}");
        }
        Ok(())
    }

    /// Interrupts an upgrade once it waits for `reason`. A second run must time out for that reason.
    fn check_upgrade_stops(&self, values: &str, reason: &str) -> Result<()> {
        let trial = &self.tools.trial;
        let line = format!("{UPGRADE} {values}");
        let log = self.tools.file("")?;
        let mut first = Process::spawn(trial, UPGRADE, self.tools.command(&line)?, log.as_ref())?;
        until(reason, STEP_TIMEOUT, || {
            first.ensure_still_running()?;
            Ok(first.output().contains(reason).then_some(()))
        })?;
        first.kill();
        // The kubelet alternates between states such as `ErrImagePull` and `ImagePullBackOff`.
        let reason = reason.split_once(" (").map_or(reason, |(start, _)| start);
        let reason = format!("stopped after waiting 10 s: {reason}");
        self.tools.rejects(&format!("{line} --timeout 10"), &reason)
    }

    /// Returns the UIDs of the pods, in the order of their names.
    fn uids(&self) -> Result<Vec<Value>> {
        let pods = self.tools.get("pods")?;
        let pods = list(&pods["items"]).iter();
        Ok(pods.map(|pod| pod["metadata"]["uid"].clone()).collect())
    }
}
