//! Snapshots, backups, and the procedures of docs/operations/disaster-recovery.md.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};

use super::{Operator, TIMEOUT};
use crate::{
    chaos::histories::{
        failure::Kind,
        model::Outcome,
        releases::{Release, Releases},
    },
    harness::wait::eventually,
};

/// The build that the operator keeps if the cluster and a backup have pinned different ones.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Prefer {
    Cluster,
    Backup,
}

impl Operator {
    /// Copies the volumes of all members. The nodes are paused, so that all copies are from the
    /// same instant.
    pub(super) fn snapshot(&mut self) -> Result<()> {
        self.snapshot_members = self.members.clone();
        for node in &self.members {
            self.fleet.pause(*node)?;
        }
        for node in self.members.iter().map(|node| self.fleet.node(*node)) {
            // A system call that began before the pause may still rename a file.
            eventually("a copy", TIMEOUT, || {
                copy(&node.data(), &node.dir.join("snapshot"))
            })?;
        }
        for node in &self.members {
            self.fleet.resume(*node)?;
        }
        self.wait_quorum()
    }

    pub(super) fn roll_back(&mut self) -> Result<()> {
        let members = self.snapshot_members.clone();
        self.lose_all_volumes()?;
        for node in &members {
            self.fleet.set_member(*node, true);
            let node = self.fleet.node(*node);
            copy(&node.dir.join("snapshot"), &node.data())?;
        }
        self.members.clone_from(&members);
        self.start_nodes(&members)
    }

    pub(super) fn backup_file(&self) -> String {
        self.path("backup.json").display().to_string()
    }

    pub(super) fn back_up(&self) -> Result<()> {
        let new = self.path(&format!("backup-{}.json", self.steps));
        self.run_until_success(&["backup", &new.display().to_string(), "--require-quorum"])?;
        Ok(fs::rename(new, self.backup_file())?)
    }

    pub(super) fn restore(&self) -> Result<Outcome> {
        Ok(Outcome {
            lost: self.restore_from(&[&self.backup_file()], Prefer::Cluster)?,
            ..Outcome::default()
        })
    }

    /// Runs `weir restore`, and returns the releases whose pins it reports as lost.
    pub(super) fn restore_from(&self, source: &[&str], prefer: Prefer) -> Result<Releases> {
        eventually("the restore", TIMEOUT, || {
            let args = [&["restore"], source].concat();
            let mut response = self.run(&args)?;
            for uri in Release::all().map(Release::uri) {
                let advises_unpin = |line: &str| line.contains(&uri) && line.contains("ref unpin");
                if prefer == Prefer::Backup && response.text.lines().any(advises_unpin) {
                    self.run_until_success(&[
                        "ref",
                        "unpin",
                        "--name",
                        "*",
                        &uri,
                        "--allow-empty",
                    ])?;
                    response = self.run(&args)?;
                }
            }
            let is_lost = |release: &Release| {
                !response.is_success() && response.text.contains(&release.uri())
            };
            let lost: Releases = Release::all().filter(is_lost).collect();
            if lost.is_empty() {
                response.success()?;
            }
            Ok(lost)
        })
    }

    pub(super) fn recover(&mut self, position: usize) -> Result<()> {
        let survivor = self.members[position - 1];
        self.kill_all_and_keep(survivor)?;
        let mut args = self.fleet.with_config("recover", survivor);
        args.push("--yes".into());
        let mut response = self.run_on(survivor, &args)?;
        if !response.is_success() && response.text.contains("--force-lose") {
            args.push("--force-lose".into());
            response = self.run_on(survivor, &args)?;
        }
        response.success().context(Kind::AdviceFails)?;
        self.start_nodes(&[survivor])
    }

    pub(super) fn reinit(&mut self, options: &[&str]) -> Result<()> {
        let first = self.members[0];
        self.kill_all_and_keep(first)?;
        let keep = ["--keep-blobs", "--setting", "initial_nodes=1"];
        self.fleet.init_with(first, &[&keep, options].concat())?;
        self.start_nodes(&[first])
    }

    pub(super) fn rejoin(&mut self) -> Result<()> {
        let node = self.outsiders.pop().context("no former member is left")?;
        let through = self.fleet.node(self.gateway()).admin.clone();
        eventually("the join", TIMEOUT, || {
            self.fleet
                .join_with(node, &["--keep-blobs", "--node", &through])
        })?;
        self.members.push(node);
        self.start_nodes(&[node])
    }

    pub(super) fn start_standby(&mut self) -> Result<()> {
        self.standby = Some(self.start_from_bucket()?);
        Ok(())
    }

    pub(super) fn fail_over(&mut self) -> Result<()> {
        let standby = self.standby.take().context("there is no standby")?;
        self.lose_all_volumes()?;
        self.adopt(standby)
    }

    pub(super) fn rebuild(&mut self) -> Result<()> {
        self.lose_all_volumes()?;
        let node = self.start_from_bucket()?;
        self.adopt(node)
    }

    /// Starts a separate single-node cluster from the bucket, and returns its node.
    pub(super) fn start_from_bucket(&mut self) -> Result<usize> {
        let node = self.new_machine()?;
        let source = self.bucket_args();
        let source = source.iter().map(String::as_str);
        let args: Vec<_> = ["--restore"].into_iter().chain(source).collect();
        // A collection may delete the backup between the listing and the download.
        eventually("weir init --restore", TIMEOUT, || {
            self.fleet.init_with(node, &args)
        })
        .context(Kind::NotRestorable)?;
        self.fleet.set_member(node, false);
        self.fleet.start_all(&[node])?;
        Ok(node)
    }

    fn adopt(&mut self, node: usize) -> Result<()> {
        self.fleet.set_member(node, true);
        self.members = vec![node];
        self.wait_quorum()
    }

    /// Kills all members, and moves all but `survivor` to the outsiders.
    fn kill_all_and_keep(&mut self, survivor: usize) -> Result<()> {
        self.settle()?;
        self.wait_quorum()?;
        let running = self.fleet.healthy();
        self.fleet.kill_all(&running)?;
        let mut others = std::mem::replace(&mut self.members, vec![survivor]);
        others.retain(|node| *node != survivor);
        // The member that was down has the oldest blobs, so it rejoins first.
        others.sort_by_key(|node| !running.contains(node));
        others
            .iter()
            .for_each(|node| self.fleet.set_member(*node, false));
        self.outsiders.extend(others);
        Ok(())
    }

    pub(super) fn lose_all_volumes(&mut self) -> Result<()> {
        self.fleet.kill_all(&self.members)?;
        for node in self.members.drain(..).chain(self.outsiders.drain(..)) {
            self.fleet.set_member(node, false);
            self.fleet.erase(node)?;
        }
        Ok(())
    }
}

/// Replaces the directory `to` with a copy of `from`, preserving file modes.
pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    let output = Command::new("cp")
        .arg("--archive")
        .args([from, to])
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
