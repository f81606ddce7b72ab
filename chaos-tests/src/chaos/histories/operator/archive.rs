//! Steps that run archive commands. If a command is rejected, the operator follows the advice in
//! its error message.

use std::{thread, time::Duration};

use anyhow::{Context, Result, anyhow};

use super::{Operator, TIMEOUT, disasters::Prefer};
use crate::{
    chaos::histories::{failure::Kind, model::Outcome, releases::Release},
    harness::wait::until,
};

/// The grace period is counted in whole seconds, so a period of one second has certainly ended
/// after this time.
const SHORT_GRACE_END: Duration = Duration::from_secs(2);

/// The maximum number of times that the operator follows the advice to restore.
const MAX_MERGES: usize = 3;

const DISCARD: &str = "--discard-later-history";

impl Operator {
    /// Returns the command-line arguments for the bucket: its URL and its options.
    pub(super) fn bucket_args(&self) -> Vec<String> {
        [vec![self.bucket.url()], self.bucket.args()].concat()
    }

    pub(super) fn set_archive(&self, takes_over: bool) -> Result<Outcome> {
        self.follow_advice(Some(takes_over), false)
    }

    pub(super) fn sync(&self) -> Result<Outcome> {
        self.follow_advice(None, true)
    }

    pub(super) fn collect(&self) -> Result<Outcome> {
        let first = self.sync()?;
        if self.model.has_short_grace {
            thread::sleep(SHORT_GRACE_END);
        }
        let mut second = self.sync()?;
        second.has_merged |= first.has_merged;
        Ok(second)
    }

    /// Runs `weir archive set`, with `--take-over` if `set` is `Some(true)`, and then
    /// `weir archive sync` if `syncs`.
    fn follow_advice(&self, mut set: Option<bool>, syncs: bool) -> Result<Outcome> {
        let bucket = self.bucket_args();
        let bucket: Vec<_> = bucket.iter().map(String::as_str).collect();
        let grace = if self.model.has_short_grace {
            "1s"
        } else {
            "1d"
        };
        let mut set_args = [&["archive", "set", "--grace", grace], &bucket[..]].concat();
        let mut merges = 0;
        let mut last = String::new();
        let has_failed = until("the archive", 2 * TIMEOUT, || {
            let response = match set {
                Some(true) => self.run(&[&set_args[..], &["--take-over"]].concat())?,
                Some(false) => self.run(&set_args)?,
                None => self.run(&["archive", "sync"])?,
            };
            if response.is_success() {
                return Ok((set.take().is_none() || !syncs).then_some(false));
            }
            last = response.text;
            // A restore that finds only damaged backups prints different advice.
            if last.contains("weir restore") && self.model.bucket_is_damaged {
                let restore = self.run(&[&["restore"], &bucket[..]].concat())?;
                if restore.text.contains("no intact backup") {
                    last = restore.text;
                }
            }
            let advises_restore = last.contains("weir restore");
            let advises_take_over = last.contains("--take-over");
            if advises_restore {
                if merges == MAX_MERGES {
                    return Err(anyhow!("after {merges} restores").context(Kind::AdviceFails));
                }
                merges += 1;
                self.restore_from(&bucket, Prefer::Backup)
                    .context(Kind::AdviceFails)?;
            }
            if advises_take_over {
                set = Some(true);
            }
            // The operator discards history only if no intact backup can be merged. The model keeps
            // all its guarantees.
            let advises_discard = !advises_restore && last.contains(DISCARD);
            if advises_discard && !set_args.contains(&DISCARD) {
                set_args.push(DISCARD);
                set.get_or_insert(false);
            }
            let has_advice = advises_restore || advises_take_over || advises_discard;
            Ok((!has_advice && set.is_none() && self.may_have_damage()?).then_some(true))
        });
        Ok(Outcome {
            has_failed: has_failed.with_context(|| last.trim().to_owned())?,
            has_merged: merges > 0,
            ..Outcome::default()
        })
    }

    pub(super) fn bring_back(&self, release: Release) -> Result<()> {
        let name = release.to_string();
        let bucket = self.bucket_args();
        let bucket: Vec<_> = bucket.iter().map(String::as_str).collect();
        let restore = || {
            if self.run(&["restore", "--help"])?.text.contains("--release") {
                self.run_until_success(&[&["restore", "--release", &name], &bucket[..]].concat())?;
            } else {
                // Version 1.1 can only restore whole backups.
                for (backup, _) in self.bucket.list("backups/")? {
                    let url = format!("{}/{backup}", bucket[0]);
                    self.run(&[&["restore", &url], &bucket[1..]].concat())?;
                }
            }
            self.ensure_pinned(&[release].into())
        };
        restore().context(Kind::NotRecoverable)
    }

    /// Repairs the archive. The exit code is ignored, because the command exits with 1 if it finds
    /// damage. The checks after the step verify the result.
    pub(super) fn repair(&self) -> Result<()> {
        self.run(&["archive", "verify", "--repair"]).map(drop)
    }
}
