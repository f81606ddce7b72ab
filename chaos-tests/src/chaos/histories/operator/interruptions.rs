//! Faults in the middle of a round of archiving. A proxy holds back one request to the bucket, so
//! that the fault happens at a known stage.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{Operator, TIMEOUT};
use crate::{
    chaos::histories::{
        failure::Kind,
        model::Outcome,
        step::{Fault, Stage},
    },
    faults::http_proxy::{HttpProxy, Outage, Request},
    harness::{
        fleet::RunningCommand,
        wait::{eventually, until},
    },
};

/// The time to wait for a stage. Not every round has something to write or to delete.
const STAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// The durations of faults, in turn. Some end before an election or a timeout, and some after.
const FAULT_MILLISECONDS: [u64; 3] = [500, 2_000, 5_000];

impl Operator {
    pub(super) fn hold(&mut self, stage: Stage) -> Result<()> {
        let matches: fn(&Request) -> bool = match stage {
            Stage::WritePack => {
                |request| request.method == "PUT" && request.target.contains("/packs/")
            }
            Stage::ReadPack => {
                |request| request.method == "GET" && request.target.contains("/packs/")
            }
            Stage::DeletePack => {
                |request| request.method == "DELETE" && request.target.contains("/packs/")
            }
            Stage::WriteBackup => |request| {
                let is_backup =
                    request.target.contains("/backups/") && !request.target.contains("/probe?");
                request.method == "PUT" && is_backup
            },
        };
        self.trap = Some(self.proxy()?.trap(matches));
        Ok(())
    }

    /// Runs rounds until a request is held, injects a fault, and then lets the request go on. The
    /// fault is injected even if no round reaches the stage.
    pub(super) fn interrupt(&mut self, fault: Fault) -> Result<Outcome> {
        let trap = self.trap.take().context("no request is to be held")?;
        let deadline = Instant::now() + STAGE_TIMEOUT;
        self.sync_until(|| trap.has_caught() || Instant::now() > deadline)?;
        self.has_missed_stage = !trap.has_caught();
        let had_backup = !self.bucket.list("backups/")?.is_empty();

        let leader = self.fleet.wait_leader()?;
        let follower = self.members.iter().copied().find(|node| *node != leader);
        let victim = follower.filter(|_| fault == Fault::KillFollower);
        let victim = victim.unwrap_or(leader);
        match fault {
            Fault::KillLeader | Fault::KillFollower => self.fleet.kill(victim),
            Fault::PauseLeader => self.fleet.pause(victim)?,
            Fault::CutBucket => self.proxy()?.set_outage(Some(Outage::Reset)),
            Fault::FreezeBucket => self.proxy()?.set_outage(Some(Outage::Silence)),
            Fault::LoseVolumes => self.lose_all_volumes()?,
        }
        drop(trap);
        let duration = FAULT_MILLISECONDS[self.steps % FAULT_MILLISECONDS.len()];
        let end = Instant::now() + Duration::from_millis(duration);
        self.sync_until(|| Instant::now() > end)?;
        match fault {
            Fault::KillLeader | Fault::KillFollower => self.fleet.start_all(&[victim])?,
            Fault::PauseLeader => self.fleet.resume(victim)?,
            Fault::CutBucket | Fault::FreezeBucket => self.proxy()?.set_outage(None),
            Fault::LoseVolumes => return self.rebuild().map(|()| Outcome::default()),
        }
        self.wait_quorum()?;
        if !self.may_have_damage()? {
            self.verify_archive(had_backup)
                .context(Kind::DeletedFromBucket)?;
        }
        self.collect()
    }

    /// Runs `weir archive sync` repeatedly until `is_done`. The command may fail during a fault.
    fn sync_until(&self, is_done: impl Fn() -> bool) -> Result<()> {
        let mut sync: Option<RunningCommand> = None;
        until("the end of a step", TIMEOUT, || {
            let is_idle = sync.as_mut().map_or(Ok(true), RunningCommand::has_ended)?;
            if let Some(node) = self.fleet.healthy().first().filter(|_| is_idle) {
                let args = ["archive", "sync", "--node", &self.fleet.node(*node).admin];
                sync = Some(self.fleet.spawn_weir(*node, &args)?);
            }
            Ok(is_done().then_some(()))
        })
    }

    /// Fails if the bucket is missing a part of an archived ref, or has lost its backups. After a
    /// fault in the first round it has none yet, and that must be the only finding.
    fn verify_archive(&self, had_backup: bool) -> Result<()> {
        let response = eventually("a report on the archive", TIMEOUT, || {
            let response = self.run(&["archive", "verify", "--json"])?;
            ensure!(response.text.contains("\"refs\""), "{}", response.text);
            Ok(response)
        })?;
        if had_backup || response.is_success() {
            return response.success();
        }
        let report: Value = serde_json::from_str(&response.text).context(response.text)?;
        let no_backup = json!([{"name": "backups", "problem": "there is no backup"}]);
        ensure!(
            report["damaged"] == no_backup && report["incomplete"] == json!([]),
            "{report}"
        );
        Ok(())
    }

    fn proxy(&self) -> Result<&HttpProxy> {
        self.proxy.as_ref().context("the bucket has no proxy")
    }
}
