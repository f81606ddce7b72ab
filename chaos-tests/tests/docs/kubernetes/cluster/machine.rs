//! The only machine of the cluster: a kubelet with containerd, kube-proxy and CoreDNS.
//!
//! It uses the network of the calling thread, which must be private. Its mounts, processes and
//! control groups are its own, so it changes nothing outside the trial.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weir_chaos_tests::harness::{
    process::Process,
    tools::{Missing, require},
    wait::{eventually, until},
};

use super::{super::tools::Tools, STEP_TIMEOUT, images::BUSYBOX};

const PACKAGES: [&str; 2] = ["kubernetes-node=1.34.3", "coredns=1.8.4"];
const CNI_PLUGINS: &str = "/usr/lib/cni";
const INIT: &str = "chaos-tests/tests/docs/kubernetes/cluster/init";

/// The machine's `topology.kubernetes.io/zone`.
pub(super) const ZONE: &str = "here";

const ADDRESS: &str = "192.0.2.10";
const POD_NETWORK: &str = "10.244.0.0/24";

/// The number of volumes of each size. Each lost volume takes a new one.
const VOLUMES: [(&str, usize); 2] = [("2Gi", 40), ("500Gi", 4)];

const CGROUPS: &str = "/sys/fs/cgroup";
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The running machine. Dropping it kills all containers.
pub(super) struct Machine {
    servers: [Process; 4],
    _groups: ControlGroups,
}

impl Machine {
    /// Adds the machine's programs to the tools.
    pub(super) fn install(tools: &mut Tools) -> Result<()> {
        for program in ["containerd", "runc"] {
            require(program, program)?;
        }
        require("nft", "nftables")?;
        require("ip", "iproute2")?;
        require(
            &format!("{CNI_PLUGINS}/bridge"),
            "containernetworking-plugins",
        )?;
        tools.install("kubernetes-node-1.34.3", &PACKAGES)
    }

    /// Starts the machine with the images in the trial's directory, and waits until it is ready.
    pub(super) fn start(tools: &Tools) -> Result<Self> {
        tools.trial.step("starting the machine");
        // The default route leads nowhere, but packets for a Service need a route before they are
        // redirected.
        for words in [
            "link add eth0 type veth peer name eth1",
            &format!("address add {ADDRESS}/24 dev eth0"),
            "link set eth0 up",
            "link set eth1 up",
            "route add default dev eth0",
        ] {
            tools.run(&format!("ip {words}"))?;
        }
        let dir = tools.trial.dir();
        write_configuration(dir)?;
        let groups = ControlGroups::create(dir)?;
        let dir = dir.display();
        let scheduler =
            format!("--kubeconfig {dir}/kubeconfig --secure-port 0 --leader-elect=false");
        let mut machine = Self {
            servers: [
                groups.spawn_init(tools)?,
                tools.spawn("kube-scheduler", &scheduler)?,
                tools.spawn("kube-proxy", &format!("--config {dir}/proxy.json"))?,
                tools.spawn("coredns", &format!("-conf {dir}/Corefile"))?,
            ],
            _groups: groups,
        };
        create_volumes(tools)?;
        until("the machine to be ready", STEP_TIMEOUT, || {
            machine
                .servers
                .iter_mut()
                .try_for_each(Process::ensure_still_running)?;
            let wait = "kubectl wait node/machine --for condition=Ready --timeout 5s";
            Ok(tools.output(wait).ok())
        })?;
        tools.run(&format!(
            "kubectl label node machine topology.kubernetes.io/zone={ZONE}"
        ))?;
        Ok(machine)
    }
}

/// Writes the servers' configuration files. The servers neither raise their own priorities nor
/// resize the kernel's connection table, which the whole computer shares.
fn write_configuration(dir: &Path) -> Result<()> {
    let path = |name: &str| dir.join(name).display().to_string();
    let kubeconfig = path("kubeconfig");
    let cni = path("cni");
    let containerd = format!(
        r#"version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{BUSYBOX}"
        restrict_oom_score_adj = true
        disable_apparmor = true
        disable_hugetlb_controller = true
        cni = {{bin_dir = "{CNI_PLUGINS}", conf_dir = "{cni}"}}"#
    );
    let dns =
        format!(".:53 {{\nkubernetes cluster.local {{\nkubeconfig {kubeconfig} test\n}}\n}}\n");
    let addresses =
        json!({"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]});
    let bridge =
        json!({"type": "bridge", "isGateway": true, "hairpinMode": true, "ipam": addresses});
    let network = json!({"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]});
    let kubelet = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "evictionHard": {"memory.available": "10Mi"},
        "failSwapOn": false,
        "imageGCHighThresholdPercent": 100,
        "makeIPTablesUtilChains": false,
        "maxOpenFiles": 20_000,
        "oomScoreAdj": 0,
        // A changed Secret reaches the pods after this time.
        "syncFrequency": "10s",
        "volumePluginDir": path("flex"),
    });
    let proxy = json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "clientConnection": {"kubeconfig": kubeconfig},
        "clusterCIDR": POD_NETWORK,
        "conntrack": {"maxPerCore": 0},
        "hostnameOverride": "machine",
        "mode": "nftables",
        "oomScoreAdj": 0,
    });
    fs::create_dir(cni)?;
    for (name, text) in [
        ("containerd.toml", containerd),
        ("Corefile", dns),
        ("cni/pods.conflist", network.to_string()),
        ("kubelet.json", kubelet.to_string()),
        ("proxy.json", proxy.to_string()),
    ] {
        fs::write(dir.join(name), text)?;
    }
    Ok(())
}

/// Creates the default storage class, whose volumes are directories of the trial.
fn create_volumes(tools: &Tools) -> Result<()> {
    let is_default = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    let mut items = vec![json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": is_default},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    })];
    let anywhere = json!({"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]});
    let sizes = VOLUMES.iter().flat_map(|&(size, count)| vec![size; count]);
    for (number, size) in sizes.enumerate() {
        let path = tools.trial.dir().join(format!("volumes/{number}"));
        fs::create_dir_all(&path)?;
        items.push(json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": format!("volume-{number}")},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": size},
                "local": {"path": path},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
                "storageClassName": "local",
            },
        }));
    }
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    tools.run(&format!("kubectl create --filename {}", tools.file(list)?))?;
    Ok(())
}

/// A control group in each hierarchy, below which the kubelet creates its own.
struct ControlGroups {
    directories: Vec<PathBuf>,
    /// The controllers of each hierarchy of cgroup v1. This is empty with cgroup v2.
    hierarchies: Vec<String>,
}

impl ControlGroups {
    fn create(trial_dir: &Path) -> Result<Self> {
        let name = trial_dir.file_name().context("the trial has no name")?;
        let mut groups = Self {
            directories: Vec::new(),
            hierarchies: Vec::new(),
        };
        if Path::new(CGROUPS).join("cgroup.controllers").exists() {
            // A group that contains processes, such as the test's own, cannot delegate controllers.
            let controllers = fs::read_to_string(format!("{CGROUPS}/cgroup.subtree_control"))?;
            if !controllers.contains("memory") {
                return Err(
                    Missing(format!("a kubelet needs the controllers of {CGROUPS}")).into(),
                );
            }
            groups.add(Path::new(CGROUPS).join(name))?;
            return Ok(groups);
        }
        for line in fs::read_to_string("/proc/self/cgroup")?.lines() {
            let fields = line.split_once(':').and_then(|pair| pair.1.split_once(':'));
            let (controllers, own) =
                fields.with_context(|| format!("invalid control group line: {line}"))?;
            let root = Path::new(CGROUPS).join(controllers.trim_start_matches("name="));
            if controllers.is_empty() || !root.exists() {
                continue;
            }
            let parent = root.join(own.trim_start_matches('/'));
            let group = parent.join(name);
            groups.add(group.clone())?;
            groups.hierarchies.push(controllers.into());
            for file in ["cpuset.cpus", "cpuset.mems"] {
                if let Ok(inherited) = fs::read(parent.join(file)) {
                    fs::write(group.join(file), inherited)?;
                }
            }
            // By default, all containers together would get the CPU time of a single process.
            if group.join("cpu.shares").exists() {
                fs::write(group.join("cpu.shares"), "4096")?;
            }
        }
        Ok(groups)
    }

    fn add(&mut self, group: PathBuf) -> Result<()> {
        let created = fs::create_dir(&group);
        created.map_err(|error| Missing(format!("cannot create {}: {error}", group.display())))?;
        self.directories.push(group);
        Ok(())
    }

    /// Starts `init` in these groups and in new namespaces. It dies with the calling thread.
    ///
    /// The cgroup namespace is entered last, so that only `init` is in the groups.
    fn spawn_init(&self, tools: &Tools) -> Result<Process> {
        const JOIN: &str = r#"for group; do echo 0 >"$group/cgroup.procs"; done
            exec unshare --cgroup "$0" "$HOME""#;
        let mut init = tools.command(&format!(
            "ADDRESS={ADDRESS} setpriv --pdeathsig KILL
             unshare --mount --pid --uts --ipc --fork --kill-child --mount-proc sh -ec"
        ))?;
        init.args([JOIN, INIT]).args(&self.directories);
        init.env("HIERARCHIES", self.hierarchies.join(" "));
        let log = tools.trial.dir().join("init.log");
        Process::spawn(&tools.trial, "the machine", init, &log)
    }
}

impl Drop for ControlGroups {
    fn drop(&mut self) {
        for group in &self.directories {
            // A group is busy until its last process has exited. A leftover group does no harm.
            let _ = eventually("the control groups to be empty", CLEANUP_TIMEOUT, || {
                let mut find = Command::new("find");
                find.arg(group).args(["-depth", "-type", "d", "-delete"]);
                ensure!(find.output()?.status.success());
                Ok(())
            });
        }
    }
}
