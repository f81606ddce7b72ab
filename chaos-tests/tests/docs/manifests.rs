//! Checks that the Kubernetes manifest does what its page says.
//!
//! Protects: applying a change restarts no zone by itself, and Prometheus can reach the admin port
//! while clients cannot.

use std::{path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::Trial;
use weir_daemon::config::Config;

use crate::{TIMEOUT, root, samples::python_with_yaml};

const TO_JSON: &str =
    "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(open(sys.argv[1])))))";

#[test]
fn zones_are_updated_one_at_a_time_and_can_be_scraped() {
    Trial::run("docs-manifests", TIMEOUT, |trial| {
        let objects = read_yaml(trial, &root().join("deploy/kubernetes/three-zones.yaml"))?;
        let of_kind =
            |kind: &'static str| objects.iter().filter(move |object| object["kind"] == kind);

        let settings = of_kind("ConfigMap").next().context("no ConfigMap")?;
        let port = admin_port(&settings["data"])?;
        ensure!(of_kind("StatefulSet").count() == 3);
        for set in of_kind("StatefulSet") {
            let name = &set["metadata"]["name"];
            let pod = &set["spec"]["template"];
            // Without the null, the API server rejects this change to an existing StatefulSet.
            let on_delete = json!({ "type": "OnDelete", "rollingUpdate": null });
            ensure!(set["spec"]["updateStrategy"] == on_delete, "{name}");
            let ports = list(&pod["spec"]["containers"][0]["ports"]);
            let admin = json!({ "name": "admin", "containerPort": port });
            ensure!(
                ports.contains(&admin),
                "{name} has no port for a PodMonitor"
            );
            let annotated = pod["metadata"]["annotations"]["prometheus.io/port"].as_str();
            ensure!(annotated == Some(&port.to_string()), "{name}");
        }

        let policy = of_kind("NetworkPolicy")
            .next()
            .context("no NetworkPolicy")?;
        let rules = list(&policy["spec"]["ingress"]).iter();
        // A rule without ports allows all ports.
        let admits = |rule: &&Value| {
            let ports = list(&rule["ports"]);
            ports.is_empty() || ports.iter().any(|entry| entry["port"] == port)
        };
        let admitted: Vec<_> = rules.filter(admits).map(|rule| &rule["from"]).collect();
        let labels = json!({ "kubernetes.io/metadata.name": "monitoring" });
        let monitoring = json!([{ "namespaceSelector": { "matchLabels": labels } }]);
        ensure!(admitted == [&monitoring], "admitted: {admitted:?}");
        Ok(())
    });
}

/// Returns the documents of a YAML file.
pub(crate) fn read_yaml(trial: &Trial, file: &Path) -> Result<Vec<Value>> {
    let mut convert = Command::new(python_with_yaml(trial)?);
    let output = convert.args(["-c", TO_JSON]).arg(file).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {stderr}", file.display());
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Returns the port on which a node with these variables serves `/metrics` to other machines.
fn admin_port(variables: &Value) -> Result<u16> {
    let address = variables["WEIR_LISTEN__ADMIN"].as_str();
    let address = address.context("the admin port is on loopback")?;
    let text = format!("[listen]\nadmin = {address:?}");
    let admin = Config::parse("weir.toml", &text, &[])?.listen.admin;
    ensure!(
        admin.ip().is_unspecified(),
        "the admin port must also listen on loopback, for probes"
    );
    Ok(admin.port())
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
