//! The steps of a rehearsal. A fault starts only on a healthy cluster, and is always healed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{
    cluster::Cluster,
    commands::Shell,
    file::{Fault, Target},
    interrupt::Interrupt,
    journal::{Journal, printable},
    probe::{self, Probe},
    read_back::Checked,
};
use crate::{
    chaos::run::cluster_under_test::ClusterUnderTest,
    checkers::{history::Clock, oracle::unreliable::Cut},
    faults::rig::namespace::NetworkGuard,
    workloads::load::{Nodes, Scope},
};

/// Undisturbed time before each fault, in which all clients connect.
const PAUSE_BEFORE_FAULT: Duration = Duration::from_secs(2);

/// Length of a run without faults.
const WITHOUT_FAULTS: Duration = Duration::from_secs(5);

/// Pause between health checks.
const POLL: Duration = Duration::from_millis(500);

/// Minimum timeout of the `healthy` command, even at the end of the wait.
const MIN_HEALTH_COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

/// The timestamps of one fault. The first stage has no fault, and marks the start of the probe.
#[derive(Default)]
pub(super) struct Stage {
    pub(super) fault: Option<String>,
    pub(super) start_ms: u64,
    pub(super) healed_ms: Option<u64>,
    pub(super) healthy_ms: Option<u64>,
}

pub(super) struct Runner<'a> {
    pub(super) target: &'a Target,
    pub(super) cluster: &'a Cluster,
    pub(super) runtime: &'a Runtime,
    pub(super) journal: &'a Journal,
    pub(super) interrupt: &'a Interrupt,
    pub(super) shell: Shell,
    pub(super) probe: Probe,
    /// Scope of the scenario's workload.
    pub(super) work_scope: Scope,
    pub(super) faults: Vec<&'a Fault>,
    pub(super) stages: Vec<Stage>,
    pub(super) checked: Checked,
}

impl Runner<'_> {
    /// Waits for a healthy cluster, tries every address, and starts the probe.
    pub(super) fn begin(&mut self) -> Result<()> {
        self.settle(None)?;
        self.wait_for(self.try_addresses())?;
        self.stages.push(Stage {
            start_ms: self.journal.now_ms(),
            ..Stage::default()
        });
        self.probe.start(self.runtime);
        Ok(())
    }

    /// Stops the probe, and reads its writes back unless the run is interrupted.
    pub(super) fn finish(&mut self) {
        self.runtime.block_on(self.probe.stop());
        if !self.interrupt.is_set() {
            let failure = self.read_back().err().filter(|_| !self.interrupt.is_set());
            self.checked.failure = failure.map(|error| format!("{error:#}"));
        }
    }

    fn wait_for<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.runtime.block_on(self.interrupt.cancel(work))
    }

    fn pause(&self, time: Duration) -> Result<()> {
        self.runtime.block_on(self.interrupt.sleep(time))
    }

    /// Writes through each address and reads through the first. An address of another cluster would
    /// later look like lost writes.
    async fn try_addresses(&self) -> Result<()> {
        let urls = self.cluster.urls();
        let first = self.probe.connect(&urls[0])?;
        for url in &urls {
            let written = self.probe.write_once(&self.probe.connect(url)?).await;
            let written = written
                .map_err(|reason| anyhow!("cannot write through {url}: {}", printable(reason)))?;
            probe::read(&first, &written).await.map_err(|reason| {
                anyhow!(
                    "a write through {url} cannot be read through {} ({}); are they one cluster?",
                    urls[0],
                    printable(reason)
                )
            })?;
        }
        Ok(())
    }

    fn run_fault(&mut self, fault: &Fault) -> Result<()> {
        let name = printable(&fault.name);
        let healer = self.shell.healer(&fault.heal)?;
        let mut stage = Stage {
            fault: Some(name.clone()),
            start_ms: self.journal.now_ms(),
            ..Stage::default()
        };
        self.journal.record("inject", json!({"fault": fault.name}));
        self.journal.say(format!("injecting: {name}"));
        let injected = self.shell.run(&fault.inject);
        let held = injected.and_then(|()| self.pause(Duration::from_secs_f64(fault.hold_seconds)));
        self.journal.record("heal", json!({"fault": fault.name}));
        self.journal.say(format!("healing: {name}"));
        let healed = healer.heal();
        stage.healed_ms = healed.is_ok().then(|| self.journal.now_ms());
        let outcome = healed
            .context("NOT HEALED; undo the fault by hand")
            .and(held)
            .and_then(|()| self.settle(stage.healed_ms));
        stage.healthy_ms = outcome.is_ok().then(|| self.journal.now_ms());
        self.stages.push(stage);
        outcome.context(name)
    }

    /// Waits until the cluster is healthy and, after a fault, until every client has recovered.
    fn settle(&self, healed_ms: Option<u64>) -> Result<()> {
        let timeout = self.target.settle_timeout();
        let deadline = Instant::now() + timeout;
        let mut is_announced = false;
        while let Err(reason) = self.check_health(healed_ms, deadline) {
            self.pause(POLL)?;
            let reason = printable(format!("{reason:#}"));
            if Instant::now() >= deadline {
                bail!(
                    "the cluster is not healthy after {} s (settle_seconds): {reason}",
                    timeout.as_secs()
                );
            }
            // This is expected after a fault. Before the first fault, it may indicate a mistake in
            // the target file.
            if healed_ms.is_none() && !is_announced {
                self.journal.say(format!("not healthy yet: {reason}"));
                is_announced = true;
            }
        }
        self.journal.say("the cluster is healthy");
        Ok(())
    }

    fn check_health(&self, healed_ms: Option<u64>, deadline: Instant) -> Result<()> {
        self.wait_for(async {
            for url in self.cluster.urls() {
                let served = self.probe.connect(&url)?.find_missing(&[]).await;
                served.with_context(|| format!("{url} does not serve"))?;
            }
            self.cluster.check_status().await
        })?;
        if let Some(command) = &self.target.healthy {
            let left = deadline.saturating_duration_since(Instant::now());
            self.shell
                .run_at_most(command, left.max(MIN_HEALTH_COMMAND_TIMEOUT))?;
        }
        let is_stopped = self.probe.scope().is_exhausted();
        ensure!(
            is_stopped || healed_ms.is_none_or(|since| self.probe.has_succeeded_since(since)),
            "requests still fail"
        );
        Ok(())
    }

    fn read_back(&mut self) -> Result<()> {
        self.journal.say("reading back all acknowledged writes");
        let urls = self.cluster.urls();
        let period = self.stages.len() - 1;
        let checking = self.checked.check(&self.probe, &urls, period);
        self.runtime.block_on(self.interrupt.cancel(checking))
    }

    fn check_write_limit(&self) -> Result<()> {
        ensure!(
            !self.probe.scope().is_exhausted(),
            "the write limit was reached, which ended the measurement; raise write_limit_mib"
        );
        Ok(())
    }
}

impl ClusterUnderTest for Runner<'_> {
    fn clients(&self) -> Nodes {
        Nodes::new(self.urls()).within(self.work_scope.clone())
    }

    fn urls(&self) -> Vec<String> {
        self.cluster.node_urls()
    }

    /// Returns no URLs, because a run would use them to start a scrub of the whole cluster.
    fn admins(&self) -> Vec<String> {
        Vec::new()
    }

    fn enter(&self) -> Result<Option<NetworkGuard>> {
        Ok(None)
    }

    /// Returns no power cuts, because the effect of the operator's commands is unknown.
    fn cuts(&self, _: Clock) -> Vec<Cut> {
        Vec::new()
    }

    fn note(&self, what: &str, detail: Value) {
        self.journal.record(what, detail);
    }

    fn inject_faults(&mut self) -> Result<()> {
        if self.faults.is_empty() {
            self.pause(WITHOUT_FAULTS)?;
        }
        for (index, fault) in self.faults.clone().into_iter().enumerate() {
            // `finish` reads back after the last fault.
            if index > 0 {
                self.read_back()?;
                self.probe.reconnect();
            }
            self.pause(PAUSE_BEFORE_FAULT)?;
            self.check_write_limit()?;
            self.run_fault(fault)?;
        }
        // A scenario's checks follow, which may take longer than the write limit lasts.
        self.journal.say("stopping the clients");
        self.runtime.block_on(self.probe.stop());
        self.check_write_limit()
    }
}
