//! Steps of merge requests, which push to an instance that falls back to the default one.
//!
//! The model's checks of the default instance show that these steps change nothing there.

use anyhow::{Context, Result, anyhow, ensure};

use super::{Operator, TIMEOUT, builds::build_of};
use crate::{
    chaos::histories::{
        failure::Kind,
        model::Key,
        releases::{Build, Release, Releases},
        step::Step,
    },
    harness::wait::eventually,
    workloads::client::BlockingClient,
};

/// The entry of the access rules that gives [`INSTANCE`] its fallback.
pub(super) const ENTRY: &str = "\n[[instance]]\nname = 'mr'\nfallback = ''\n";
const INSTANCE: &str = "mr/1";

impl Operator {
    pub(super) fn push_merge_request(&self, release: Release, build: Build) -> Result<()> {
        self.set_access_rules(true)?;
        self.offer(&self.merge_request_client()?, release, build, None)
    }

    /// Checks that no merge request's build is pinned. After some steps, it also checks what a
    /// merge request pulls. A pull renews leases, so pulling after every step would hide bugs.
    pub(super) fn check_merge_requests(&self, step: Step) -> Result<()> {
        let releases: Releases = self
            .model
            .merge_requests
            .iter()
            .map(|request| request.0)
            .collect();
        if releases.is_empty() {
            return Ok(());
        }
        if let Some(row) = self.rows_of(INSTANCE)?.iter().find(|row| row.pin.is_some()) {
            let error = anyhow!("{} of a merge request is pinned", row.uri);
            return Err(error.context(Kind::WrongBuild));
        }
        // The step may have brought back refs of merge requests without their access rules.
        self.set_access_rules(true)?;
        let pulled = match step {
            Step::Check | Step::Revert => releases,
            _ => step
                .merge_request()
                .into_iter()
                .map(|pair| pair.0)
                .collect(),
        };
        for release in pulled {
            eventually("a merge request's pull", TIMEOUT, || {
                self.pull_as_merge_request(release)
            })
            .context(Kind::WrongBuild)?;
        }
        Ok(())
    }

    fn pull_as_merge_request(&self, release: Release) -> Result<()> {
        let element = release.element().context("merge requests build elements")?;
        let client = self.merge_request_client()?;
        let rows = self.rows_of(INSTANCE)?;
        for (key, uri) in [
            (Key::Strong, element.strong_uri()),
            (Key::Weak, element.weak_uri()),
        ] {
            let own = rows.iter().find(|row| row.uri == uri);
            let own = own.and_then(|row| build_of(release, row));
            let served = match client.fetch(&uri) {
                Ok(digest) => release
                    .builds()
                    .find(|build| release.artifact(*build).digest() == digest),
                Err(miss) if miss.is_absence() => None,
                Err(error) => return Err(error.into()),
            };
            let allowed = self.model.served_to_merge_requests(release, key, own);
            ensure!(
                allowed.contains(&served),
                "a merge request gets {served:?} under the {key:?} key of {release}; expected one of {allowed:?}"
            );
        }
        Ok(())
    }

    fn merge_request_client(&self) -> Result<BlockingClient> {
        BlockingClient::of_instance(self.fleet.node(self.gateway()), INSTANCE)
    }
}
