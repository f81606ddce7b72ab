//! Failed and bad builds, reverts, and the listing that shows which build each key points to.

use std::fs;

use anyhow::{Context, Result, anyhow};
use weir_proto::cluster::RefRow;

use super::{Operator, TIMEOUT, merge_requests};
use crate::{
    chaos::histories::{
        failure::Kind,
        model::{Key, Listing},
        releases::{Build, Release},
    },
    harness::{
        support::{ensure_contains, write_rules_with_token},
        wait::eventually,
    },
};

const LEAKED_TOKEN: &str = "leaked";
const LEAKED_IDENTITY: &str = "token:leaked";

impl Operator {
    /// Pushes a failed build. If that is stored, clients must be able to pull it.
    pub(super) fn push_failure(&self, release: Release) -> Result<()> {
        self.push(release, Build::Failed, None)?;
        if self.model.must_store(release, Build::Failed) {
            self.wait_pull(release, Build::Failed, self.gateway())
                .context(Kind::WrongBuild)?;
        }
        Ok(())
    }

    pub(super) fn push_bad(&self, release: Release) -> Result<()> {
        self.set_access_rules(!self.model.merge_requests.is_empty())?;
        self.push(release, Build::Bad, Some(LEAKED_TOKEN))
    }

    /// Defines the leaked token, and optionally the instance of merge requests. Every step that
    /// needs them sets them again, because a disaster may have lost the access rules.
    pub(super) fn set_access_rules(&self, has_merge_requests: bool) -> Result<()> {
        let path = write_rules_with_token(self.fleet.trial(), LEAKED_TOKEN)?;
        if has_merge_requests {
            fs::write(&path, fs::read_to_string(&path)? + merge_requests::ENTRY)?;
        }
        // The histories also run earlier releases, which have no such option.
        let asks = self
            .run(&["access", "set", "--help"])?
            .text
            .contains("--yes");
        let words = ["access", "set", &path]
            .into_iter()
            .chain(asks.then_some("--yes"));
        self.run_until_success(&Vec::from_iter(words))?;
        self.wait_quorum()
    }

    /// Reverts the leaked token. The command must name the pinned refs that it skips, and then fail.
    pub(super) fn revert(&self) -> Result<()> {
        let cluster = &self.model.cluster;
        let pinned = cluster.pinned_bad_builds();
        // The token may have leaked at the start of the history.
        let since = format!("{}h", self.model.waited_hours + 24);
        let response = eventually("the revert", TIMEOUT, || {
            let response = self.run(&[
                "revert",
                "--by",
                LEAKED_IDENTITY,
                "--since",
                &since,
                "--yes",
            ])?;
            let names_a_pin = pinned
                .iter()
                .any(|release| response.text.contains(&release.uri()));
            let is_deferred =
                self.model.may_defer_revert() && response.text.contains("could not be checked");
            if !(response.code == Some(1) && (names_a_pin || is_deferred)) {
                response.success()?;
            }
            Ok(response)
        })?;
        for release in pinned
            .intersection(&cluster.pins)
            .filter(|release| cluster.is_poisoned(**release))
        {
            if response.is_success() {
                return Err(
                    anyhow!("the bad build of {release} is pinned").context(Kind::FalseSuccess)
                );
            }
            ensure_contains(&response.text, &release.uri())?;
        }
        Ok(())
    }

    pub(super) fn lift(&self) -> Result<()> {
        self.run_until_success(&["revert", "--by", LEAKED_IDENTITY, "--lift"])
    }

    /// Lists the refs. Unlike a fetch, a listing does not renew leases.
    pub(super) fn listing(&self) -> Result<Listing> {
        let rows = self.rows()?;
        let mut listing = Listing::default();
        for (release, element) in
            Release::all().filter_map(|release| Some((release, release.element()?)))
        {
            for (key, uri) in [
                (Key::Strong, element.strong_uri()),
                (Key::Weak, element.weak_uri()),
            ] {
                let Some(row) = rows.iter().find(|row| row.uri == uri) else {
                    continue;
                };
                let build = build_of(release, row)
                    .with_context(|| format!("{} was never pushed as {uri}", row.digest))
                    .context(Kind::WrongBuild)?;
                listing.builds.insert((release, key), build);
                if key == Key::Strong && row.pin.is_some() {
                    listing.pinned.insert(release);
                }
            }
        }
        Ok(listing)
    }
}

/// Returns the build of a release that a ref points to.
pub(super) fn build_of(release: Release, row: &RefRow) -> Option<Build> {
    release.builds().find(|build| {
        row.digest
            .contains(&release.artifact(*build).digest().hex())
    })
}
