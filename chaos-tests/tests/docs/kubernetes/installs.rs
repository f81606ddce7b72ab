//! Installations against a real API server. Their pods are created, but never run.
//!
//! Protects: the manifest and the chart apply over release 1.1.0 and keep its Services and pods,
//! and Helm rejects changes that would delete nodes or fail halfway.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{Trial, harness::wait::until};

use super::{
    ALL_VALUES, CHART, MANIFEST, RELEASED_MANIFEST, UPGRADE,
    control_plane::ControlPlane,
    tools::{HELM_3, HELM_4, Tools, list, name, text},
};
use crate::TIMEOUT;

const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The options with which the manual moves an installation to Helm 4. Helm 3 accepts only the first
/// option.
pub(super) const ADOPT: &str = "--take-ownership --server-side=false";

#[test]
fn api_server_accepts_installations_and_migrations() {
    Trial::run("kubernetes-installs", TIMEOUT, |trial| {
        let mut tools = Tools::with_helm(trial, HELM_4)?;
        ControlPlane::install(&mut tools)?;
        let controllers = "statefulset,garbagecollector,serviceaccount";
        let _control_plane = ControlPlane::start(&tools, controllers)?;
        let mut old_tools = Tools::with_helm(trial, HELM_3)?;
        old_tools.directories.extend(tools.directories.clone());

        let client = "kubectl apply";
        let server = "kubectl apply --server-side";
        let apply = |how: &str| format!("{how} --filename {MANIFEST}");
        migrate(&tools, "client", client, &apply(client))?;
        migrate(&tools, "server", server, &apply(server))?;
        migrate(&tools, "client-to-server", client, &apply(server))?;
        for (tools, namespace, first, options) in [
            (&tools, "helm-4", client, ADOPT),
            (&tools, "server-to-helm-4", server, ADOPT),
            (&old_tools, "helm-3", client, "--take-ownership"),
        ] {
            let install = format!("helm install weir {CHART} {options}");
            migrate(tools, namespace, first, &install)?;
            // Fields that kubectl still owns must not conflict with later changes.
            let change = "--set image=weir:next,external.hostname=cache.example.com";
            tools.run(&format!(
                "helm upgrade weir {CHART} -n {namespace} {change}"
            ))?;
            let set = tools.get(&format!("statefulset weir-a -n {namespace}"))?;
            ensure!(set["spec"]["template"]["spec"]["containers"][0]["image"] == "weir:next");
        }
        keep_larger_stores(&tools, "helm-4")?;
        keep_larger_stores(&old_tools, "helm-3")?;
        install_with_all_values(&tools)?;
        tools.rejects(
            &format!("{UPGRADE} -n default"),
            "check --name and --namespace",
        )
    });
}

/// Installs release 1.1.0 with the command `first`, and runs `second` over it.
fn migrate(tools: &Tools, namespace: &str, first: &str, second: &str) -> Result<()> {
    tools.trial.step(format!("{first}, then {second}"));
    create_namespace(tools, namespace)?;
    tools.run(&format!(
        "{first} --filename {RELEASED_MANIFEST} -n {namespace}"
    ))?;
    await_pods(tools, namespace, 3)?;
    let before = identities(tools, namespace)?;
    tools.run(&format!("{second} -n {namespace}"))?;
    let mut after = identities(tools, namespace)?;
    let added = after.remove("Service/weir-reads-headless");
    ensure!(added.is_some_and(|(_, address)| address == "None"));
    ensure!(before == after, "before: {before:?}\nafter: {after:?}");
    let service = tools.get(&format!("service weir -n {namespace}"))?;
    ensure!(service["spec"]["trafficDistribution"] == "PreferClose");
    let set = tools.get(&format!("statefulset weir-a -n {namespace}"))?;
    ensure!(set["spec"]["template"]["spec"]["serviceAccountName"] == "weir");
    ensure!(set["spec"]["updateStrategy"] == json!({"type": "OnDelete"}));
    Ok(())
}

/// The capacity from `storage.size` must not override an expanded volume, or an operator's choice.
fn keep_larger_stores(tools: &Tools, namespace: &str) -> Result<()> {
    let expand =
        r#"pvc data-weir-a-0 --subresource status -p {"status":{"capacity":{"storage":"2Ti"}}}"#;
    let choose = r#"configmap weir -p {"data":{"WEIR_STORE__CAPACITY":"95%"}}"#;
    for (patch, expected) in [(expand, &["weir-b", "weir-c"][..]), (choose, &[])] {
        tools.run(&format!("kubectl patch -n {namespace} {patch}"))?;
        tools.run(&format!("helm upgrade weir {CHART} -n {namespace}"))?;
        let sets = tools.get(&format!("statefulsets -n {namespace}"))?;
        let has_capacity = |set: &&Value| set["spec"].to_string().contains("WEIR_STORE__CAPACITY");
        let limited = list(&sets["items"]).iter().filter(has_capacity);
        let limited: Vec<_> = limited.map(name).collect();
        ensure!(limited == expected, "{patch}: {limited:?}");
    }
    Ok(())
}

fn install_with_all_values(tools: &Tools) -> Result<()> {
    tools.trial.step("installing with all values");
    create_namespace(tools, "all")?;
    tools.run("kubectl create priorityclass cache")?;
    // The other kinds belong to operators that are not installed.
    let options = format!(
        "cache {CHART} -n all --values {ALL_VALUES} --set monitoring.podMonitor=false,monitoring.alerts=false
         --set tls.certManager.issuerRef=null,tls.certManager.includeServiceNames=false,tls.secretName=mine"
    );
    tools.run(&format!("helm install {options}"))?;
    await_pods(tools, "all", 6)?;
    tools.run(&format!("helm upgrade {options}"))?;
    for (change, reason) in [
        ("nodesPerZone=1", "would delete nodes of cache-1"),
        (
            "zones[2].name=other",
            "would delete nodes of cache-anywhere",
        ),
        ("storage.className=slow", "storage.className differs"),
        ("storage.size=2Ti", "--cascade=orphan"),
    ] {
        tools.rejects(&format!("helm upgrade {options} --set {change}"), reason)?;
    }

    tools
        .trial
        .step("following the advice for immutable fields and for fewer nodes");
    let pods = await_pods(tools, "all", 6)?;
    let orphan = "kubectl delete statefulset -n all --selector app=cache --cascade=orphan";
    tools.run(orphan)?;
    tools.run(&format!(
        "helm upgrade {options} --set storage.size=2Ti,nodesPerZone=3"
    ))?;
    let more = await_pods(tools, "all", 9)?;
    ensure!(
        pods.iter().all(|pod| more.contains(pod)),
        "a pod was replaced"
    );
    tools.run("kubectl scale statefulset -n all --selector app=cache --replicas 2")?;
    tools.run(&format!("helm upgrade {options} --set storage.size=2Ti"))?;
    ensure!(await_pods(tools, "all", 6)? == pods);
    Ok(())
}

/// Creates a namespace that admits only pods that meet the strictest Pod Security Standard.
fn create_namespace(tools: &Tools, namespace: &str) -> Result<()> {
    let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
    let metadata = json!({"name": namespace, "labels": labels});
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
    tools.run(&format!(
        "kubectl create --filename {}",
        tools.file(object)?
    ))?;
    Ok(())
}

/// Waits until a namespace has `count` pods, and returns their UIDs.
fn await_pods(tools: &Tools, namespace: &str, count: usize) -> Result<Vec<Value>> {
    until(format!("{count} pods in {namespace}"), STEP_TIMEOUT, || {
        let pods = tools.get(&format!("pods -n {namespace}"))?;
        let pods = list(&pods["items"]).iter();
        let uids: Vec<_> = pods.map(|pod| pod["metadata"]["uid"].clone()).collect();
        Ok((uids.len() == count).then_some(uids))
    })
}

/// Returns the UID and cluster IP of each object that a migration must preserve.
fn identities(tools: &Tools, namespace: &str) -> Result<BTreeMap<String, (Value, Value)>> {
    let objects = tools.get(&format!("services,statefulsets,pods,pvc -n {namespace}"))?;
    let identities = list(&objects["items"]).iter().map(|object| {
        let identity = (
            object["metadata"]["uid"].clone(),
            object["spec"]["clusterIP"].clone(),
        );
        (
            format!("{}/{}", text(&object["kind"]), name(object)),
            identity,
        )
    });
    Ok(identities.collect())
}
