//! Steps that push as a client, or run the commands for refs and blobs.

use std::fs;

use anyhow::{Context, Result, anyhow, ensure};

use super::{CAPACITY_BYTES, Operator, Response, TIMEOUT, disasters::copy};
use crate::{
    chaos::histories::{
        failure::Kind,
        model::Outcome,
        releases::{Build, File, Release},
        step::Rules,
    },
    harness::{
        support::{ensure_contains, sample},
        wait::eventually,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

const FILLER_BYTES: usize = 500_000;

impl Operator {
    pub(super) fn push(&self, release: Release, build: Build, token: Option<&str>) -> Result<()> {
        let node = self.fleet.node(self.gateway());
        if release == Release::BUILT {
            return self.builder()?.push(node);
        }
        self.offer(&BlockingClient::of(node)?, release, build, token)
    }

    pub(super) fn offer(
        &self,
        client: &BlockingClient,
        release: Release,
        build: Build,
        token: Option<&str>,
    ) -> Result<()> {
        let push = || match release.artifact(build).offer(client, token) {
            Err(error) if self.model.tainted.contains(&release) => {
                ensure_contains(&error.to_string(), "purged")
            }
            pushed => pushed,
        };
        eventually("the push", TIMEOUT, push).context(Kind::UploadsRejected)
    }

    pub(super) fn pin(&self, release: Release) -> Result<Outcome> {
        let outcome = self.try_pin(release, self.model.can_pin(release))?;
        if !outcome.has_failed && self.model.cluster.build(release) == Build::Failed {
            return Err(anyhow!("a failed build was pinned").context(Kind::FalseSuccess));
        }
        Ok(outcome)
    }

    pub(super) fn release(&self, release: Release) -> Result<Outcome> {
        self.push(release, Build::Original, None)?;
        let is_stored = self.model.must_store(release, Build::Original);
        self.try_pin(release, is_stored || self.model.can_pin(release))
    }

    fn try_pin(&self, release: Release, must_succeed: bool) -> Result<Outcome> {
        let uris = release.uri() + "*";
        let name = release.to_string();
        let args = ["ref", "pin", &uris, "--name", &name];
        if must_succeed {
            self.run_until_success(&args).map(|()| Outcome::default())
        } else {
            Ok(Outcome::failed_if(!self.run(&args)?.is_success()))
        }
    }

    pub(super) fn unpin(&self, release: Release) -> Result<()> {
        self.run_until_success(&[
            "ref",
            "unpin",
            "--name",
            &release.to_string(),
            "--allow-empty",
        ])
    }

    pub(super) fn set_rules(&self, rules: Rules) -> Result<()> {
        let rule = "[[rule]]\nname = 'all'\nuri = 'urn:*'\nkeep = 'forever'\n";
        let rules = match rules {
            Rules::None => "# No rules.\n".into(),
            Rules::Keep => rule.into(),
            Rules::Archive => format!("{rule}archive = true\n"),
            Rules::Immutable => format!("{rule}immutable = true\n"),
        };
        // Two passes are needed, because a mark outlasts the pass during which it was set.
        for _ in 0..2 {
            self.fleet.start_retention_pass(&rules)?;
            if self.model.down.is_none() {
                self.fleet
                    .wait_status(self.gateway(), "a retention pass", |status| {
                        status["retention_pass_pending"] == false
                    })?;
            }
        }
        Ok(())
    }

    pub(super) fn fill(&self) -> Result<()> {
        let client = BlockingClient::of(self.fleet.node(self.gateway()))?;
        // With four members, each one receives three quarters of the data.
        let bytes = CAPACITY_BYTES * (self.members.len().max(3) + 1) / 3;
        for number in 0..bytes / FILLER_BYTES {
            let blob = sample((self.steps * 1_000 + number) as u64, FILLER_BYTES);
            eventually("space for an upload", TIMEOUT, || {
                Ok(client.upload(blob.clone())?)
            })
            .context(Kind::UploadsRejected)?;
        }
        Ok(())
    }

    pub(super) fn purge(&self, file: File) -> Result<Outcome> {
        let path = self.path("secret");
        fs::write(&path, file.bytes())?;
        let model = &self.model;
        let path = path.display().to_string();
        let is_blocked =
            model.down.is_some() || (model.cluster.has_archive && !model.writes_bucket);
        let may_be_pending = is_blocked || self.may_have_damage()?;
        let timeout = if may_be_pending { "3s" } else { "20s" };
        let mut args = vec!["blob", "purge", &path, "--yes", "--timeout", timeout];
        let response = eventually("the purge", TIMEOUT, || {
            let mut response = self.run(&args)?;
            if !response.is_success() && response.text.contains("--include-pinned") {
                args.truncate(6);
                args.push("--include-pinned");
                response = self.run(&args)?;
            }
            // Exit code 1 may also mean that the purge has taken effect, but the refs were not
            // checked.
            if !(may_be_pending && (response.code == Some(3) || response.text.contains("purged;")))
            {
                response.success()?;
            }
            Ok(response)
        })?;
        if response.is_success() {
            self.check_erased_now(file)?;
        }
        Ok(Outcome::default())
    }

    pub(super) fn export(&self, release: Release) -> Result<()> {
        let dir = self.path(&format!("export-{release}"));
        self.run_until_success(&["ref", "export", &dir.display().to_string(), &release.uri()])
    }

    pub(super) fn import(&self, release: Release) -> Result<Outcome> {
        let may_fail = !self.model.must_store(release, self.model.exports[&release]);
        let response = eventually("the import", TIMEOUT, || {
            let response = self.run_import(&format!("export-{release}"))?;
            if !may_fail {
                response.success()?;
            }
            Ok(response)
        })?;
        self.check_import(release, &response)?;
        Ok(Outcome::failed_if(!response.is_success()))
    }

    /// Imports an export from which one file is missing. The import may succeed if the cluster
    /// already has that file.
    pub(super) fn import_partial(&self, release: Release) -> Result<()> {
        let partial = self.path("partial");
        copy(&self.path(&format!("export-{release}")), &partial)?;
        let hash = Digest::of(&release.own_file().bytes()).hex();
        fs::remove_file(partial.join(format!("cas/objects/{}/{}", &hash[..2], &hash[2..])))?;
        let response = self.run_import("partial")?;
        ensure!(matches!(response.code, Some(0 | 1)), "{}", response.text);
        self.check_import(release, &response)
    }

    fn run_import(&self, dir: &str) -> Result<Response> {
        let gateway = self.gateway();
        let dir = self.path(dir).display().to_string();
        self.run_on(gateway, &["import", &dir, &self.fleet.node(gateway).client])
    }

    fn check_import(&self, release: Release, response: &Response) -> Result<()> {
        let build = self.model.exports[&release];
        if response.is_success() && !self.model.may_block_push(release, build) {
            self.wait_pull(release, build, self.gateway())
                .context(Kind::FalseSuccess)?;
        }
        Ok(())
    }
}
