//! Protects: the commands of the Kubernetes pages work. After each section the cluster becomes
//! healthy, serves clients with the credentials that the page has saved, and readmits a pod that
//! loses its volume. A private cache never becomes public after a recovery.
//!
//! The `before:` and `after:` notes may call the scripts in `bin`.

use std::{fs, os::unix::fs::symlink, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{last_release, wait::eventually},
};

use super::{
    super::{
        INSTALLATION_PAGE, MAINTENANCE_PAGE,
        tools::{list, text},
    },
    Cluster, STEP_TIMEOUT, TRIAL_TIMEOUT, images,
};
use crate::{
    blocks::Block,
    read_page, root,
    runner::{Runner, Site, replace},
};

const WORKSTATION: &str = "workstation";
const SCRIPTS: &str = "chaos-tests/tests/docs/kubernetes/cluster/bin";

/// The sections that create the installation for both pages.
const INSTALLATION: [&str; 2] = ["Try it on one machine", "Create the cluster"];

#[test]
#[ignore = "starts a Kubernetes cluster"]
fn the_last_release_is_installed_upgraded_and_resized() {
    Trial::run("kubernetes-manual", TRIAL_TIMEOUT, |trial| {
        let cluster = Cluster::start(trial, &[(images::LAST, last_release::program(trial)?)])?;
        let mut operator = Operator::new(&cluster, images::LAST)?;
        operator.follow(&read_page(INSTALLATION_PAGE)?.blocks)?;

        trial.step("reinstalling on the same volumes");
        operator.run(
            "helm uninstall weir
            kubectl wait pod --selector app=weir --for delete --timeout 5m
            kubectl wait configmap weir-created --for delete --timeout 5m
            helm install weir deploy/helm/weir --values values.yaml",
        )?;
        operator.check_service()?;

        trial.step("without the record of the cluster, a new one is private");
        operator.run("lose-volume weir-a-0 weir-b-0 weir-c-0")?;
        cluster.await_healthy()?;
        operator.run("kubectl exec weir-a-0 -- weir client-config --print-ca > ca.pem")?;
        operator.check_anonymous_is_denied()
    });
}

#[test]
#[ignore = "starts a Kubernetes cluster"]
fn a_private_cache_is_maintained_and_recovered() {
    Trial::run("kubernetes-maintenance", TRIAL_TIMEOUT, |trial| {
        let cluster = Cluster::start(trial, &[])?;
        let mut operator = Operator::new(&cluster, images::CURRENT)?;
        let mut blocks = read_page(INSTALLATION_PAGE)?.blocks;
        blocks.retain(|block| INSTALLATION.contains(&&*block.section));
        operator.follow(&blocks)?;

        operator.follow(&read_page(MAINTENANCE_PAGE)?.blocks)
    });
}

struct Operator<'a> {
    cluster: &'a Cluster,
    runner: Runner<Workstation>,
    /// The number of sections that have been checked.
    checked: usize,
    /// The values that were stored since the last restore from a file, which has no blobs.
    values: Vec<String>,
}

impl<'a> Operator<'a> {
    /// Returns an operator whose pages install `image`.
    fn new(cluster: &'a Cluster, image: &'static str) -> Result<Self> {
        let tools = &cluster.tools;
        let site = Workstation {
            image,
            kubeconfig: tools.kubeconfig(),
            programs: [&tools.directories[..], &[root().join(SCRIPTS)]].concat(),
        };
        let runner = Runner::new(&tools.trial, site, None)?;
        symlink(
            root().join("deploy"),
            runner.home(WORKSTATION)?.join("deploy"),
        )?;
        Ok(Self {
            cluster,
            runner,
            checked: 0,
            values: Vec::new(),
        })
    }

    fn run(&self, script: &str) -> Result<()> {
        self.runner.run(WORKSTATION, script).map(drop)
    }

    fn follow(&mut self, blocks: &[Block]) -> Result<()> {
        for section in blocks.chunk_by(|a, b| a.section == b.section) {
            for block in section {
                self.runner.run_block(WORKSTATION, block)?;
                if block.text.contains("weir init --restore") {
                    self.values.clear();
                }
            }
            let last = section
                .iter()
                .rfind(|block| block.is_shell && !block.is_skipped());
            if let Some(last) = last {
                let checked = self.check_service().and_then(|()| self.check_rejoin());
                checked.with_context(|| format!("after {}", last.place))?;
            }
        }
        Ok(())
    }

    /// Stores a value through the Service, and reads all values from each pod.
    fn check_service(&mut self) -> Result<()> {
        let status = self.cluster.await_healthy()?;
        let token = fs::read_to_string(self.runner.home(WORKSTATION)?.join("ci.token"))?;
        let credentials = format!("{} --oauth2-bearer {token}", self.trust()?);
        let key = format!("{:016x}", rand::random::<u64>());
        let upload = format!("{credentials} --request PUT --data {key}");
        // The routes of the Service follow the pods' readiness with a delay.
        eventually("an upload through the Service", STEP_TIMEOUT, || {
            self.cluster.request("service/weir", "weir", &key, &upload)
        })?;
        self.values.push(key);
        for node in list(&status["nodes"]) {
            let pod = format!("pod/{}", text(&node["name"]));
            for key in [self.values.first(), self.values.last()]
                .into_iter()
                .flatten()
            {
                let value = self.cluster.request(&pod, "weir", key, &credentials)?;
                ensure!(value == *key, "{pod} has {value:?} as {key}");
            }
        }
        self.check_anonymous_is_denied()
    }

    fn check_anonymous_is_denied(&self) -> Result<()> {
        for pod in ["pod/weir-a-0", "pod/weir-b-0", "pod/weir-c-0"] {
            let response = self.cluster.request(pod, "weir", "any", &self.trust()?);
            let response = response.unwrap_or_else(|error| error.to_string());
            ensure!(response.contains("error: 401"), "{pod}: {response}");
        }
        Ok(())
    }

    /// Deletes the volume of a different pod on each call. The pod must return as a new node of the
    /// same cluster.
    fn check_rejoin(&mut self) -> Result<()> {
        let before = self.cluster.await_healthy()?;
        let pod = ["weir-a-0", "weir-b-0", "weir-c-0"][self.checked % 3];
        self.checked += 1;
        self.runner.trial.step(format!("{pod} loses its volume"));
        self.run(&format!("lose-volume {pod}"))?;
        let after = self.cluster.await_healthy()?;
        let id = |status: &Value| {
            let mut nodes = list(&status["nodes"]).iter();
            nodes
                .find(|node| node["name"] == pod)
                .map(|node| node["id"].clone())
        };
        ensure!(id(&after) != id(&before), "{pod} is still the same node");
        ensure!(
            after["cluster"] == before["cluster"],
            "{pod} created a cluster"
        );
        self.check_service()
    }

    /// Returns the curl option that trusts the CA that the pages have saved.
    fn trust(&self) -> Result<String> {
        let home = self.runner.home(WORKSTATION)?;
        Ok(format!("--cacert {}/ca.pem", home.display()))
    }
}

/// A checkout with kubectl and Helm, which are configured only for this cluster.
struct Workstation {
    image: &'static str,
    kubeconfig: PathBuf,
    programs: Vec<PathBuf>,
}

impl Site for Workstation {
    fn translate(&self, _machine: &str, text: &str) -> Result<String> {
        let names = [
            ("registry.example.com/weir:VERSION", self.image),
            ("registry.example.com/weir:NEW", images::CURRENT),
            ("busybox", images::BUSYBOX),
        ];
        Ok(replace(
            text,
            &names.map(|(name, put)| (name.into(), put.into())),
        ))
    }

    fn configure(&self, _machine: &str, shell: &mut Command) -> Result<()> {
        let own = shell.get_envs();
        let own = own.filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())));
        let own: Vec<_> = own.collect();
        shell
            .env_clear()
            .envs(own)
            .env("KUBECONFIG", &self.kubeconfig);
        Ok(())
    }

    fn programs(&self) -> Vec<PathBuf> {
        self.programs.clone()
    }
}
