//! What Helm renders, without a cluster.
//!
//! Protects: the plain manifest is the chart's output, invalid values are rejected with an error
//! that names them, and each value reaches the object or node setting that it configures.

use std::{env, fs};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::Trial;
use weir_daemon::config::Config;

use super::{
    ALL_VALUES, CHART, INSTALLATION_PAGE, MAINTENANCE, MANIFEST, UPGRADE,
    tools::{HELM_4, Tools, list, name, text},
};
use crate::{TIMEOUT, manifests::read_yaml, pages, root};

const HEADER: &str = "\
# A cluster in three zones, for Kubernetes 1.30 or later: docs/operations/kubernetes.md.
# Before you apply it, set your zone names, the image, the volume size with its
# WEIR_STORE__CAPACITY, and Prometheus's namespace.
#
# Generated from deploy/helm/weir by `WEIR_UPDATE_DOCS=1 bash .ci/test manifest_is_rendered`.
";

#[test]
fn manifest_is_rendered_from_the_chart() {
    Trial::run("chart-manifest", TIMEOUT, |trial| {
        let tools = Tools::with_helm(trial, HELM_4)?;
        let rendered = tools.output(&format!("helm template weir {CHART} --namespace default"))?;
        let lines = rendered.lines();
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("# Source: "));
        let expected = lines.fold(HEADER.to_owned(), |all, line| all + line + "\n");
        if env::var_os("WEIR_UPDATE_DOCS").is_some() {
            fs::write(root().join(MANIFEST), &expected)?;
        }
        ensure!(
            fs::read_to_string(root().join(MANIFEST))? == expected,
            "{MANIFEST} differs from the chart: run this test with WEIR_UPDATE_DOCS=1"
        );
        let chart = &read_yaml(trial, &root().join(CHART).join("Chart.yaml"))?[0];
        for key in ["version", "appVersion"] {
            let version = env!("CARGO_PKG_VERSION");
            ensure!(
                chart[key] == version,
                "set {key} in Chart.yaml to {version}"
            );
        }
        Ok(())
    });
}

#[test]
fn chart_passes_lint_with_the_documented_values() {
    Trial::run("chart-lint", TIMEOUT, |trial| {
        let tools = Tools::with_helm(trial, HELM_4)?;
        let mut files = vec![ALL_VALUES.to_owned()];
        let pages = pages()?.into_iter();
        let page = pages.filter(|(path, _)| path == INSTALLATION_PAGE);
        for block in page.flat_map(|(_, page)| page.blocks) {
            if block.language == "yaml" {
                files.push(tools.file(&block.text)?);
            }
        }
        ensure!(files.len() > 1, "the page has no values");
        for file in files {
            tools.run(&format!("helm lint --strict {CHART} --values {file}"))?;
            // Lint ignores the chart's own checks.
            tools.run(&format!("helm template weir {CHART} --values {file}"))?;
        }
        Ok(())
    });
}

#[test]
fn wrong_values_and_arguments_are_rejected_by_name() {
    Trial::run("chart-rejections", TIMEOUT, |trial| {
        let tools = Tools::with_helm(trial, HELM_4)?;
        for (values, reason) in [
            ("replicas: 3", "'replicas' not allowed"),
            ("tls: {secret: mine}", "'secret' not allowed"),
            ("image: null", "'image'"),
            ("nodesPerZone: 0", "/nodesPerZone"),
            ("storage: {size: 500GB}", "/storage/size"),
            ("zones: [{name: Zone_A}]", "/zones/0/name"),
            ("zones: [{name: a}, {name: b}, {name: a}]", "used twice"),
            ("zones: [{name: a}, {name: b}]", "at least three nodes"),
            ("external: {hostname: 'https://a'}", "/external/hostname"),
            (
                "external: {loadBalancer: {enabled: true}}",
                "needs external.hostname",
            ),
            (
                "tls: {certManager: {issuerRef: {name: a}}}",
                "no name to request",
            ),
            ("trustedProxies: [10.0.0.1]", "/trustedProxies/0"),
            ("shutdown: {delaySeconds: 5s}", "/shutdown/delaySeconds"),
            ("serviceAccount: {create: false}", "serviceAccount.name"),
            ("private: 'no'", "/private"),
            ("podLabels: {app: other}", "podLabels"),
            ("settings: {store.capacity: 80%}", "store.capacity"),
            ("settings: {tls: {names: [a]}}", "use tls.extraNames"),
        ] {
            let file = tools.file(values)?;
            let line = format!("helm template weir {CHART} --values {file}");
            tools.rejects(&line, reason).context(values)?;
        }
        tools.rejects(&format!("helm template weir.1 {CHART}"), "release name")?;
        for (arguments, reason) in [
            ("--force", "unknown argument --force"),
            ("--namespace", "--namespace needs a value"),
            ("--timeout=5m", "seconds, not 5m"),
            ("--values a --filename b", "either"),
        ] {
            tools.rejects(&format!("{UPGRADE} {arguments}"), reason)?;
        }
        for (arguments, reason) in [
            ("", "name one pod"),
            ("weir-a-0 weir-b-0", "name one pod"),
            ("weir-a", "weir-a is not the name of a node's pod"),
            ("--force weir-a-0", "unknown argument --force"),
            ("weir-a-0 --context", "--context needs a value"),
        ] {
            tools.rejects(&format!("{MAINTENANCE} {arguments}"), reason)?;
        }
        Ok(())
    });
}

/// Uses the packaged chart, in which the symbolic link to the alert rules must have become a file.
#[test]
fn values_reach_their_objects_and_the_node() {
    Trial::run("chart-values", TIMEOUT, |trial| {
        let tools = Tools::with_helm(trial, HELM_4)?;
        let dir = trial.dir().display();
        tools.run(&format!(
            "helm package {CHART} --version 1.0.0 --destination {dir}"
        ))?;
        let line = format!("helm template cache {dir}/weir-1.0.0.tgz -n ci --values {ALL_VALUES}");
        let objects = read_yaml(trial, tools.file(tools.output(&line)?)?.as_ref())?;
        let find = |kind: &str, wanted: &str| {
            let mut all = objects.iter();
            let found = all.find(|object| object["kind"] == kind && name(object) == wanted);
            found.with_context(|| format!("no {kind} {wanted}"))
        };

        let rules = read_yaml(trial, &root().join("deploy/observability/alerts.yaml"))?;
        ensure!(find("PrometheusRule", "cache")?["spec"] == rules[0]);
        let monitor = find("PodMonitor", "cache")?;
        ensure!(monitor["metadata"]["labels"]["release"] == "prometheus");
        let relabelings = list(&monitor["spec"]["podMetricsEndpoints"][0]["relabelings"]).iter();
        let labels = relabelings.map(|relabeling| {
            (
                text(&relabeling["targetLabel"]),
                text(&relabeling["replacement"]),
            )
        });
        ensure!(labels.eq([("job", "weir"), ("cluster", "main")]));

        let certificate = &find("Certificate", "cache")?["spec"];
        for host in [
            "cache.example.com",
            "cache",
            "cache-reads-headless.ci.svc.k8s.example",
        ] {
            ensure!(
                list(&certificate["dnsNames"]).contains(&json!(host)),
                "{host}"
            );
        }
        ensure!(certificate["ipAddresses"] == json!(["192.0.2.7"]));
        let external = &find("Service", "cache-external")?["spec"];
        ensure!(external["type"] == "LoadBalancer");
        ensure!(external["ports"] == json!([{"name": "clients", "port": 443, "targetPort": 8980}]));
        ensure!(find("Service", "cache")?["spec"]["trafficDistribution"].is_null());
        let account = &find("ServiceAccount", "archive")?["metadata"];
        ensure!(account["annotations"]["eks.amazonaws.com/role-arn"].is_string());

        let set = &find("StatefulSet", "cache-no")?["spec"];
        ensure!(set["replicas"] == 2 && set["podManagementPolicy"] == "Parallel");
        let pod = &set["template"]["spec"];
        ensure!(pod["serviceAccountName"] == "archive");
        ensure!(pod["terminationGracePeriodSeconds"] == 90);
        let private = json!({"name": "WEIR_PRIVATE", "value": "true"});
        ensure!(list(&pod["containers"][0]["env"]).contains(&private));
        let secret = json!({"secretName": certificate["secretName"], "optional": false});
        ensure!(list(&pod["volumes"]).contains(&json!({"name": "tls", "secret": secret})));

        let settings = node_settings(&find("ConfigMap", "cache")?["data"], pod)?;
        for (key, expected) in [
            ("/node/zone", json!("no")),
            ("/advertise/client", json!("cache.example.com:443")),
            ("/tls/certificate", json!("/run/secrets/tls/tls.crt")),
            ("/store/compression", json!(false)),
            ("/api/max_blob_bytes", json!(34_359_738_368_u64)),
            ("/listen/client_extra", json!(["0.0.0.0:8990"])),
            (
                "/listen/trusted_proxies",
                json!(["10.1.0.0/16 proxy-protocol", "::1/128 forwarded"]),
            ),
            (
                "/shutdown",
                json!({"delay_seconds": 20, "grace_seconds": 60}),
            ),
        ] {
            let found = settings.pointer(key);
            ensure!(found == Some(&expected), "{key} is {found:?}");
        }
        Ok(())
    });
}

#[test]
fn capacity_follows_the_volume_and_the_memory_request_follows_the_limit() {
    Trial::run("chart-sizes", TIMEOUT, |trial| {
        let tools = Tools::with_helm(trial, HELM_4)?;
        let gib = |count: u64| json!(count << 30);
        for (values, capacity, memory) in [
            ("{}", gib(450), "4Gi"),
            ("storage: {size: 2.5Ti}", gib(2304), "4Gi"),
            ("storage: {size: 500Mi}", json!("90%"), "4Gi"),
            ("settings: {store: {capacity: 80%}}", json!("80%"), "4Gi"),
            ("settings: {store: {capacity: 9GiB}}", gib(9), "4Gi"),
            ("resources: {limits: {memory: 2Gi}}", gib(450), "2Gi"),
            ("resources: {requests: {memory: 3Gi}}", gib(450), "3Gi"),
            ("resources: {limits: null}", gib(450), "1Gi"),
        ] {
            let file = tools.file(values)?;
            let line =
                format!("helm template weir {CHART} -f {file} -s templates/statefulsets.yaml");
            let sets = read_yaml(trial, tools.file(tools.output(&line)?)?.as_ref())?;
            let pod = &sets[0]["spec"]["template"]["spec"];
            let store = &node_settings(&json!({}), pod)?["store"];
            ensure!(store["capacity"] == capacity, "{values}: {store}");
            let requests = &pod["containers"][0]["resources"]["requests"];
            ensure!(requests["memory"] == memory, "{values}: {requests}");
        }
        Ok(())
    });
}

/// Returns the configuration that a node reads from the variables of its ConfigMap and its pod.
fn node_settings(shared: &Value, pod: &Value) -> Result<Value> {
    let shared = shared.as_object().context("the ConfigMap is empty")?.iter();
    let own = list(&pod["containers"][0]["env"]).iter();
    let variables = shared.map(|(name, value)| (name.as_str(), value));
    let variables =
        variables.chain(own.map(|variable| (text(&variable["name"]), &variable["value"])));
    let overrides = variables.filter_map(|(name, value)| {
        let key = name.strip_prefix("WEIR_")?.to_lowercase();
        let (section, key) = key.split_once("__")?;
        let value = text(value).replace("$(POD)", "cache-no-0");
        Some(format!("{section}.{key}={value}"))
    });
    let config = Config::parse("weir.toml", "", &overrides.collect::<Vec<_>>())?;
    Ok(serde_json::to_value(config)?)
}
