//! Performs the steps of a history with the documented commands, and checks the model's guarantees.
//!
//! ```text
//!  refs ── push, pin, rules, fill, purge, export, import
//!  builds ── the builds that keys point to, and reverts
//!  merge_requests ── the instance that falls back to the default one
//!  nodes ── outages, membership, clocks
//!  partitions ── withdrawals while a node is cut off
//!  disasters ── snapshots, backups, recovery, clusters from the bucket
//!  archive ── the archive's commands, and the advice that they print
//!  interruptions ── faults in the middle of a round of archiving
//!  damage ── corruption of packs, backups and volumes
//!  checks ── verification of the guarantees
//!  search ── finds markers on disks and in the bucket
//!  buildstream ── the release that real BuildStream builds and pulls
//! ```

mod archive;
mod builds;
pub(super) mod buildstream;
mod checks;
mod damage;
mod disasters;
mod interruptions;
mod merge_requests;
mod nodes;
mod partitions;
mod refs;
mod search;

use std::{cell::OnceCell, mem, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};

use self::{buildstream::Builder, damage::PackDamage};
use super::{
    history::History,
    model::{Model, Outcome},
    releases::Build,
    step::{Rules, Step},
};
use crate::{
    Trial,
    faults::http_proxy::{HttpProxy, Trap},
    harness::{
        fleet::{Fleet, Options},
        object_storage::Bucket,
        stepped_time::{HOUR, SteppedTime},
        wait::eventually,
    },
};

/// The capacity of each store. All releases together fill half of it.
const CAPACITY_BYTES: usize = 16 << 20;

/// The time within which a guarantee must hold. Elections and catching up take less, even with
/// unoptimised nodes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(40);

/// The time after which a command counts as hung.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

pub(super) struct Operator {
    /// The nodes of all clusters. The fleet's members are those of the current cluster.
    fleet: Fleet,
    bucket: Bucket,
    /// The proxy in front of the bucket, if the history holds back requests.
    proxy: Option<HttpProxy>,
    trap: Option<Trap>,
    /// `true` if the fault of the current step came while no request was held.
    has_missed_stage: bool,
    /// The model as of the end of the previous step.
    model: Model,
    /// The fleet's node number for each member position.
    members: Vec<usize>,
    /// Members of former clusters; the last one rejoins first.
    outsiders: Vec<usize>,
    snapshot_members: Vec<usize>,
    standby: Option<usize>,
    clock_seconds: i64,
    /// The number of steps that have started.
    steps: usize,
    builder: OnceCell<Builder>,
}

/// The exit code and the output of a command.
struct Response {
    code: Option<i32>,
    text: String,
}

impl Operator {
    pub(super) fn start(
        trial: &Trial,
        history: &History,
        bucket: Bucket,
        time: Option<SteppedTime>,
    ) -> Result<Operator> {
        let settings = [
            &format!("store.capacity={CAPACITY_BYTES}"),
            "store.segment_bytes=1MiB",
            "api.chunk_above_bytes=1MiB",
            // Packs have a quarter of this size.
            "api.memory_bytes=16MiB",
            "raft.heartbeat_ms=200",
            "raft.election_min_ms=800",
            "raft.election_max_ms=1200",
        ];
        let options = Options {
            nodes: history.nodes,
            settings: settings.map(String::from).to_vec(),
            cluster: vec!["lease=5s".into()],
            may_fill: true,
            clocks: time.is_none()
                && history
                    .steps
                    .iter()
                    .any(|step| matches!(step, Step::Clock(_))),
            time,
            ..Options::default()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let (proxy, bucket) = if history
            .steps
            .iter()
            .any(|step| matches!(step, Step::Hold(_)))
        {
            bucket
                .behind_proxy()
                .map(|(proxy, bucket)| (Some(proxy), bucket))?
        } else {
            (None, bucket)
        };
        Ok(Operator {
            members: fleet.members(),
            fleet,
            bucket,
            proxy,
            trap: None,
            has_missed_stage: false,
            model: Model::new(history),
            outsiders: Vec::new(),
            snapshot_members: Vec::new(),
            standby: None,
            clock_seconds: 0,
            steps: 0,
            builder: OnceCell::new(),
        })
    }

    /// Performs a step. Returns `false` if it is impossible or has had no effect.
    pub(super) fn perform(&mut self, step: Step) -> Result<bool> {
        if !self.model.allows(step) || !self.supports(step)? {
            return Ok(false);
        }
        self.steps += 1;
        let needs_trap = step.keeps_hold() || matches!(step, Step::Interrupt(_));
        self.trap.take_if(|_| !needs_trap);
        let mut outcome = self.act(step)?;
        let listing = self.listing()?;
        self.model.check_builds(step.effect(), &outcome, &listing)?;
        outcome.listing = Some(listing);
        self.model.apply(step, &outcome);
        self.check_pins()?;
        self.check_merge_requests(step.effect())?;
        if matches!(step.effect(), Step::Sync | Step::Collect | Step::Repair) {
            self.check_bucket()?;
        }
        Ok(!mem::take(&mut self.has_missed_stage) && !outcome.has_failed)
    }

    /// Returns `false` if the program under test is too old for a step. Reverts, immutable rules
    /// and fallbacks were released together.
    fn supports(&self, step: Step) -> Result<bool> {
        let is_new = matches!(
            step,
            Step::Revert | Step::Lift | Step::Rules(Rules::Immutable)
        ) || step.merge_request().is_some();
        Ok(!is_new || self.run(&["revert", "--help"])?.is_success())
    }

    fn act(&mut self, step: Step) -> Result<Outcome> {
        match step {
            Step::Pin(it) => return self.pin(it),
            Step::Release(it) => return self.release(it),
            Step::Purge(file) => return self.purge(file),
            Step::Import(it) => return self.import(it),
            Step::Restore => return self.restore(),
            Step::Archive => return self.set_archive(false),
            Step::TakeOver => return self.set_archive(true),
            Step::Sync => return self.sync(),
            Step::Collect => return self.collect(),
            Step::Interrupt(fault) => return self.interrupt(fault),
            Step::Flip(file) => return self.damage_pack(file, PackDamage::Flip),
            Step::Truncate(file) => return self.damage_pack(file, PackDamage::Truncate),
            Step::Delete(file) => return self.damage_pack(file, PackDamage::Delete),
            Step::Push(it) => self.push(it, Build::Original, None),
            Step::PushFailure(it) => self.push_failure(it),
            Step::PushRebuild(it) => self.push(it, Build::Rebuilt, None),
            Step::PushBad(it) => self.push_bad(it),
            Step::RelayBad(it) => self.push(it, Build::Bad, None),
            Step::MergeRequest(it) => self.push_merge_request(it, Build::Rebuilt),
            Step::MergeRequestFailure(it) => self.push_merge_request(it, Build::Failed),
            Step::MergeRequestRelay(it) => self.push_merge_request(it, Build::Bad),
            Step::Revert => self.revert(),
            Step::Lift => self.lift(),
            Step::Unpin(it) => self.unpin(it),
            Step::Rules(rules) => self.set_rules(rules),
            Step::Fill => self.fill(),
            Step::Export(it) => self.export(it),
            Step::ImportPartial(it) => self.import_partial(it),
            Step::Check => self.check(),
            Step::Stop(position) => self.take_down(position, Fleet::stop),
            Step::Kill(position) => self.take_down(position, |fleet, node| fleet.kill_all(&[node])),
            Step::Start => self.start_down_member(),
            Step::Restart(position) => self.restart(position),
            Step::Partition(position) => self.partition(position),
            Step::Join => self.join(),
            Step::Drain(position) => self.drain(position),
            Step::Remove => self.remove(),
            Step::Replace => self.replace(),
            Step::Clock(seconds) => self.set_clocks(seconds),
            Step::Wait(hours) => self
                .fleet
                .skip_time(HOUR * hours)
                .and_then(|()| self.wait_quorum()),
            Step::Rot(it) => self.rot(it),
            Step::Snapshot => self.snapshot(),
            Step::Rollback => self.roll_back(),
            Step::Backup => self.back_up(),
            Step::Recover(position) => self.recover(position),
            Step::Reinit => self.reinit(&[]),
            Step::ReinitFromBackup => self.reinit(&["--restore", &self.backup_file()]),
            Step::Rejoin => self.rejoin(),
            Step::BringBack(it) => self.bring_back(it),
            Step::Standby => self.start_standby(),
            Step::FailOver => self.fail_over(),
            Step::Rebuild => self.rebuild(),
            Step::TruncateBackup => self.truncate_backup(),
            Step::Repair => self.repair(),
            Step::Hold(stage) => self.hold(stage),
        }?;
        Ok(Outcome::default())
    }

    /// Returns the running member that receives the requests of this step, in round-robin order.
    fn gateway(&self) -> usize {
        let running = self.fleet.healthy();
        running[self.steps % running.len()]
    }

    /// Runs a command against the cluster.
    fn run(&self, args: &[&str]) -> Result<Response> {
        let gateway = self.gateway();
        let args = [args, &["--node", &self.fleet.node(gateway).admin]].concat();
        let response = self.run_on(gateway, &args)?;
        // Only the operator writes to the bucket. Earlier releases do not have this option.
        if response.text.contains("or add --unverified") {
            self.run_on(gateway, &[&args[..], &["--unverified"]].concat())
        } else {
            Ok(response)
        }
    }

    /// Runs a command on the machine of a node.
    fn run_on(&self, node: usize, args: &[impl AsRef<str>]) -> Result<Response> {
        let (status, text) = self.fleet.spawn_weir(node, args)?.end(COMMAND_TIMEOUT)?;
        Ok(Response {
            code: status.code(),
            text,
        })
    }

    /// Retries a command until it succeeds, because an election may interrupt it.
    fn run_until_success(&self, args: &[&str]) -> Result<()> {
        let what = format!("weir {}", args.join(" "));
        eventually(what, TIMEOUT, || self.run(args)?.success())
    }

    /// Returns a path in the trial's directory.
    fn path(&self, name: &str) -> PathBuf {
        self.fleet.trial().dir().join(name)
    }
}

impl Response {
    fn is_success(&self) -> bool {
        self.code == Some(0)
    }

    fn success(&self) -> Result<()> {
        ensure!(
            self.is_success(),
            "exit code {:?}: {}",
            self.code,
            self.text.trim()
        );
        Ok(())
    }
}

impl Outcome {
    fn failed_if(has_failed: bool) -> Outcome {
        Outcome {
            has_failed,
            ..Outcome::default()
        }
    }
}
