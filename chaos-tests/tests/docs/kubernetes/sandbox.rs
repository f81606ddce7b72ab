//! What a container runtime provides: a network, and for each pod a root directory, a host name,
//! volumes and an environment. The network is made of namespaces and has no route to the machine.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        process::Process,
        program,
        tools::{Missing, require},
        wait::until,
    },
};

use crate::root;

const START_LIMIT: Duration = Duration::from_secs(60);

/// Number of pods that have a name and an address: two in each of the zones a, b and c.
const PODS: usize = 6;

/// A container as its pod describes it.
pub(super) struct Container {
    pub(super) pod: String,
    pub(super) user: u64,
    pub(super) variables: BTreeMap<String, String>,
    /// Directories of this machine, with their paths in the container.
    pub(super) mounts: Vec<(PathBuf, String)>,
}

pub(super) struct Sandbox {
    dir: PathBuf,
    /// Holds the network namespace of the bridge, in which clients run.
    bridge: Process,
    /// The processes that hold the pods' network namespaces.
    networks: BTreeMap<String, Process>,
}

impl Sandbox {
    pub(super) fn new(trial: &Trial) -> Result<Self> {
        require("ip", "iproute2")?;
        if shell("unshare --net --mount --uts true").is_err() {
            return Err(Missing("pods need root, to create namespaces".into()).into());
        }
        let dir = trial.dir().join("sandbox");
        let bridge = network_namespace(trial)?;
        let hub = format!("nsenter --net --target {} ip", bridge.pid());
        shell(&format!(
            "{hub} link add pods up type bridge; {hub} address add 10.244.0.1/24 dev pods"
        ))?;
        let (mut networks, mut hosts) = (BTreeMap::new(), "127.0.0.1 localhost\n".to_owned());
        for (index, pod) in pod_names().enumerate() {
            let (holder, address) = (network_namespace(trial)?, address(&pod)?);
            let pid = holder.pid();
            let own = format!("nsenter --net --target {pid} ip");
            shell(&format!(
                "{hub} link add pod{index} type veth peer name eth0 netns {pid}
                 {hub} link set pod{index} master pods up
                 {own} address add {address}/24 dev eth0; {own} link set eth0 up; {own} link set lo up"
            ))?;
            hosts += &format!("{address} {pod}.weir-nodes {pod}\n");
            networks.insert(pod, holder);
        }
        build_image(&program::weir(trial)?, &dir.join("image"))?;
        fs::write(dir.join("image/etc/hosts"), hosts)?;
        Ok(Self {
            dir,
            bridge,
            networks,
        })
    }

    /// The words that run a client in the pods' network.
    pub(super) fn client_prefix(&self) -> String {
        format!("nsenter --net --target {}", self.bridge.pid())
    }

    /// Writes a `kubectl` into a new directory, which it returns. It runs `exec` in this sandbox,
    /// since that needs a real kubelet, and passes all else to `kubectl`.
    pub(super) fn wrap_kubectl(&self, kubectl: &Path) -> Result<PathBuf> {
        let script = format!(
            r#"case " $* " in *" exec "*) ;; *) exec {} "$@" ;; esac
            while [ "$1" != exec ]; do shift; done
            pod=$2
            while [ "$1" != -- ]; do shift; done
            shift
            exec {}/"$pod" "$@""#,
            quote(kubectl.display()),
            quote(self.dir.display())
        );
        let dir = self.dir.join("bin");
        fs::create_dir_all(&dir)?;
        write_script(&dir.join("kubectl"), &script)?;
        Ok(dir)
    }

    /// Writes a program that runs its arguments in the container, and returns its path.
    pub(super) fn prepare(&self, container: &Container) -> Result<PathBuf> {
        let Container { pod, user, .. } = container;
        let network = self.networks.get(pod).context("unknown pod")?.pid();
        let image = self.dir.join("image");
        let target = quote(image.display());
        let mut inner = format!(
            "set -e; echo {pod} >/proc/sys/kernel/hostname
             mount --bind -o ro {target} {target}; mount -t proc proc {target}/proc\n"
        );
        for (source, path) in &container.mounts {
            fs::create_dir_all(image.join(path.trim_start_matches('/')))?;
            inner += &format!("mount --bind {} {target}{path}\n", quote(source.display()));
        }
        let mut variables = image_variables()?;
        variables.extend(container.variables.clone());
        inner += "exec env --ignore-environment PATH=/usr/bin:/usr/sbin";
        for (name, value) in variables {
            inner += &format!(" {}", quote(format!("{name}={value}")));
        }
        inner += &format!(r#" chroot --userspec={user}:{user} {target} "$@""#);
        let script = format!(
            r#"exec nsenter --net --target {network} unshare --mount --uts sh -c {} sh "$@""#,
            quote(inner)
        );
        let program = self.dir.join(pod);
        write_script(&program, &script)?;
        Ok(program)
    }
}

pub(super) fn address(pod: &str) -> Result<String> {
    let index = pod_names().position(|name| name == pod);
    Ok(format!("10.244.0.{}", 10 + index.context("unknown pod")?))
}

fn pod_names() -> impl Iterator<Item = String> {
    (0..PODS).map(|index| format!("weir-{}-{}", ["a", "b", "c"][index % 3], index / 3))
}

/// A process in a new network namespace, which ends with it.
fn network_namespace(trial: &Trial) -> Result<Process> {
    let mut command = Command::new("unshare");
    command.args(["--net", "sleep", "infinity"]);
    let mut holder = Process::spawn(trial, "unshare", command, &trial.dir().join("unshare.log"))?;
    until("a network namespace", START_LIMIT, || {
        holder.still_runs()?;
        let program = fs::read_to_string(format!("/proc/{}/comm", holder.pid()))?;
        Ok((program.trim() == "sleep").then_some(()))
    })?;
    Ok(holder)
}

/// Like the real image: the program, its libraries and its configuration, and no shell.
fn build_image(weir: &Path, image: &Path) -> Result<()> {
    let config = quote(root().join("deploy/docker/weir.toml").display());
    let (weir, image) = (quote(weir.display()), quote(image.display()));
    shell(&format!(
        r#"umask 022; mkdir -p {image}/proc
        install -D {weir} {image}/usr/bin/weir
        install -D -m 644 {config} {image}/etc/weir/weir.toml
        for file in $(ldd {weir} | grep -o '/[^ ]*'); do install -D "$file" {image}"$file"; done"#
    ))
}

/// The `ENV` of the Dockerfile.
fn image_variables() -> Result<BTreeMap<String, String>> {
    let dockerfile = fs::read_to_string(root().join("deploy/docker/Dockerfile"))?;
    let dockerfile = dockerfile.replace("\\\n", " ");
    let lines = dockerfile.lines().filter_map(|it| it.strip_prefix("ENV "));
    let pairs = lines.flat_map(str::split_whitespace);
    let pairs = pairs.filter_map(|pair| pair.split_once('='));
    Ok(pairs
        .map(|(name, value)| (name.into(), value.into()))
        .collect())
}

/// Replaces the file, since a shell may be reading the old one.
fn write_script(path: &Path, script: &str) -> Result<()> {
    let draft = path.with_extension("new");
    fs::write(&draft, format!("#!/bin/sh\n{script}\n"))?;
    fs::set_permissions(&draft, fs::Permissions::from_mode(0o700))?;
    Ok(fs::rename(draft, path)?)
}

fn shell(script: &str) -> Result<()> {
    let output = Command::new("sh").args(["-ec", script]).output()?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{script}: {complaint}");
    Ok(())
}

fn quote(text: impl ToString) -> String {
    format!("'{}'", text.to_string().replace('\'', r"'\''"))
}
