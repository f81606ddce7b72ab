//! A stand-in for the scheduler and the kubelet. It runs each pod of the default namespace as a real
//! node, with the pod's variables, volumes and probes, and reports its state to the API server.
//!
//! Every image is the program under test, except [`MISSING_IMAGE`]. A container that exits is not
//! restarted.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs,
    os::unix::fs::chown,
    path::{Path, PathBuf},
    process::Command,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use weir_chaos_tests::{Trial, harness::process::Process};

use super::{
    control_plane::Api,
    sandbox::{Container, Sandbox},
    tools::{list, name, text},
};

pub(super) const MISSING_IMAGE: &str = "weir:missing";

const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The running kubelet. Dropping it kills the pods.
pub(super) struct Kubelet {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Result<()>>,
}

struct Machine {
    trial: Trial,
    api: Api,
    sandbox: Sandbox,
    /// By UID.
    pods: BTreeMap<String, Pod>,
}

struct Pod {
    /// The program that enters the container, and the node. None if the image is missing.
    container: Option<(PathBuf, Process)>,
    started: bool,
    /// When the readiness probe last passed.
    ready_at: Option<Instant>,
    terminated: bool,
    reported: Value,
}

impl Kubelet {
    pub(super) fn start(trial: &Trial, api: &Api, sandbox: Sandbox) -> Self {
        let mut machine = Machine {
            trial: trial.clone(),
            api: api.clone(),
            sandbox,
            pods: BTreeMap::new(),
        };
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(SYNC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let synced = machine.sync();
                synced.inspect_err(|why| machine.trial.step(format!("kubelet: {why:#}")))?;
            }
            Ok(())
        });
        Self { stop, thread }
    }

    /// Fails if a serving pod was ever deleted while another was not ready.
    pub(super) fn finish(self) -> Result<()> {
        drop(self.stop);
        let ended = self.thread.join();
        ended.map_err(|_| anyhow!("the kubelet panicked"))?
    }
}

impl Machine {
    fn sync(&mut self) -> Result<()> {
        let pods = self.api.get("pods")?;
        let pods = list(&pods["items"]);
        for pod in pods {
            let (name, uid) = (name(pod), text(&pod["metadata"]["uid"]));
            if pod["metadata"]["deletionTimestamp"].is_string() {
                self.terminate(pod, pods)?;
                continue;
            }
            if !self.pods.contains_key(uid) {
                let started = self.start(pod)?;
                self.pods.insert(uid.to_owned(), started);
            }
            let running = self.pods.get_mut(uid).context("the pod was just added")?;
            let status = running.probe(&pod["spec"]["containers"][0])?;
            if status != running.reported {
                let patch = json!({"status": status});
                let resource = format!("pods/{name}/status");
                self.api.send("PATCH", &resource, &patch)?;
                running.reported = status;
            }
        }
        Ok(())
    }

    fn terminate(&mut self, pod: &Value, all: &[Value]) -> Result<()> {
        let uid = text(&pod["metadata"]["uid"]);
        if let Entry::Occupied(mut entry) = self.pods.entry(uid.to_owned()) {
            let running = entry.get_mut();
            if let Some((_, node)) = &mut running.container {
                if !running.terminated {
                    let mut others = all.iter().filter(|other| *other != pod);
                    let is_alone = others.all(|other| {
                        is_ready(other) && other["metadata"]["deletionTimestamp"].is_null()
                    });
                    let states: Vec<_> = all.iter().map(|it| (name(it), is_ready(it))).collect();
                    ensure!(
                        is_alone || !is_ready(pod),
                        "{} stops too early; ready: {states:?}",
                        name(pod)
                    );
                    node.signal(Signal::TERM)?;
                    running.terminated = true;
                }
                if node.status()?.is_none() {
                    return Ok(());
                }
            }
            entry.remove();
            let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}});
            self.api
                .send("DELETE", &format!("pods/{}", name(pod)), &options)?;
        }
        Ok(())
    }

    fn start(&self, pod: &Value) -> Result<Pod> {
        let name = name(pod);
        // The API server deletes a pod without a machine immediately, with no grace period.
        let binding = json!({"metadata": {"name": name}, "target": {"name": "machine"}});
        self.api
            .send("POST", &format!("pods/{name}/binding"), &binding)?;
        let spec = &pod["spec"]["containers"][0];
        ensure!(spec["command"].is_null() && spec["args"].is_null());
        let mut container = None;
        if spec["image"] != MISSING_IMAGE {
            let enter = self.sandbox.prepare(&self.describe(pod)?)?;
            let mut command = Command::new("sh");
            command.arg(&enter).args(["/usr/bin/weir", "serve"]);
            let log = self.trial.dir().join(format!("{name}.log"));
            container = Some((enter, Process::spawn(&self.trial, name, command, &log)?));
        }
        Ok(Pod {
            container,
            started: false,
            ready_at: None,
            terminated: false,
            reported: Value::Null,
        })
    }

    fn describe(&self, pod: &Value) -> Result<Container> {
        let spec = &pod["spec"]["containers"][0];
        let user = pod["spec"]["securityContext"]["runAsUser"].as_u64();
        let user = user.context("the pod runs as root")?;
        let mut variables = BTreeMap::<String, String>::new();
        for source in list(&spec["envFrom"]) {
            let map = format!("configmaps/{}", text(&source["configMapRef"]["name"]));
            let data = self.api.get(&map)?["data"].take();
            variables.append(&mut serde_json::from_value(data)?);
        }
        for variable in list(&spec["env"]) {
            let mut value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some(path) => path.split('.').fold(pod, |it, key| &it[key]),
                None => &variable["value"],
            }
            .as_str()
            .context("a variable has no value")?
            .to_owned();
            for (name, earlier) in &variables {
                value = value.replace(&format!("$({name})"), earlier);
            }
            variables.insert(text(&variable["name"]).to_owned(), value);
        }
        let mut mounts = Vec::new();
        for mount in list(&spec["volumeMounts"]) {
            let mut volumes = list(&pod["spec"]["volumes"]).iter();
            let volume = volumes.find(|volume| volume["name"] == mount["name"]);
            let source = self.provide(pod, volume.context("a mount has no volume")?)?;
            chown(&source, Some(user.try_into()?), None)?;
            mounts.push((source, text(&mount["mountPath"]).to_owned()));
        }
        Ok(Container {
            pod: name(pod).to_owned(),
            user,
            variables,
            mounts,
        })
    }

    /// Returns the directory of a volume. That of a claim outlives the pod.
    fn provide(&self, pod: &Value, volume: &Value) -> Result<PathBuf> {
        let own = format!(
            "{}-{}",
            text(&pod["metadata"]["uid"]),
            text(&volume["name"])
        );
        let claim = volume["persistentVolumeClaim"]["claimName"].as_str();
        let dir = self.trial.dir().join("volumes").join(claim.unwrap_or(&own));
        fs::create_dir_all(&dir)?;
        if let Some(secret) = volume["secret"]["secretName"].as_str() {
            match self.api.get(&format!("secrets/{secret}")) {
                Err(_) if volume["secret"]["optional"] == true => {}
                secret => write_secret(&secret?, &dir)?,
            }
        }
        Ok(dir)
    }
}

impl Pod {
    /// Runs the probes, and returns the pod's status.
    fn probe(&mut self, spec: &Value) -> Result<Value> {
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let (mut ready, mut state) = (false, waiting("ImagePullBackOff"));
        if let Some((enter, node)) = &mut self.container {
            let passes = |probe: &str| -> Result<bool> {
                let words = list(&spec[probe]["exec"]["command"]).iter().map(text);
                let output = Command::new("sh").arg(&*enter).args(words).output()?;
                Ok(output.status.success())
            };
            if node.status()?.is_some() {
                (self.started, state) = (false, waiting("CrashLoopBackOff"));
            } else {
                self.started = self.started || passes("startupProbe")?;
                if self.started && passes("readinessProbe")? {
                    self.ready_at = Some(Instant::now());
                }
                let number = |key: &str| spec["readinessProbe"][key].as_u64().unwrap_or_default();
                let tolerated = number("periodSeconds") * number("failureThreshold");
                ready = self
                    .ready_at
                    .is_some_and(|at| at.elapsed().as_secs() < tolerated);
                state = json!({"running": {}});
            }
        }
        Ok(json!({
            "phase": if self.container.is_some() { "Running" } else { "Pending" },
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}],
            "containerStatuses": [
                {"name": spec["name"], "started": self.started, "ready": ready, "state": state},
            ],
        }))
    }
}

fn is_ready(pod: &Value) -> bool {
    pod["status"]["containerStatuses"][0]["ready"] == true
}

fn write_secret(secret: &Value, dir: &Path) -> Result<()> {
    for (key, encoded) in secret["data"].as_object().context("an empty Secret")? {
        let file = dir.join(key);
        fs::write(&file, text(encoded))?;
        let decoded = Command::new("base64").arg("--decode").arg(&file).output()?;
        ensure!(decoded.status.success(), "{key} is not Base64");
        fs::write(file, decoded.stdout)?;
    }
    Ok(())
}
