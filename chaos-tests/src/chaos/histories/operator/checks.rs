//! Checks the cluster, its disks and the bucket against the guarantees of the model.

use anyhow::{Context, Result, anyhow, bail, ensure};
use weir_proto::cluster::RefRow;

use super::{
    Operator, TIMEOUT,
    builds::build_of,
    search::{Found, search},
};
use crate::{
    chaos::histories::{
        failure::Kind,
        releases::{Build, File, Release, Releases},
        step::Step,
    },
    harness::wait::eventually,
    workloads::client::BlockingClient,
};

impl Operator {
    /// Runs all checks, and then verifies that the archived releases can be restored from the
    /// bucket alone. Returns `true` if BuildStream has pulled a release.
    pub(in crate::chaos::histories) fn finish(&mut self) -> Result<bool> {
        self.trap = None;
        self.check()?;
        self.check_merge_requests(Step::Check)?;
        self.check_bucket()?;
        if !self.model.archived.is_empty() {
            let drill = self.start_from_bucket()?;
            for release in &self.model.archived {
                self.wait_pull(*release, self.model.archived_build(*release), drill)
                    .context(Kind::NotRestorable)?;
            }
        }
        Ok((&self.model.cluster.pullable | &self.model.archived).contains(&Release::BUILT))
    }

    pub(super) fn check(&mut self) -> Result<()> {
        for node in self.fleet.healthy() {
            self.fleet.ensure_running(node)?;
        }
        for release in &self.model.cluster.pullable {
            self.wait_pull(*release, self.model.cluster.build(*release), self.gateway())
                .context(Kind::ReleaseLost)?;
        }
        for release in &self.listed(|row| row.pin.is_some())? - &self.model.cluster.pullable {
            self.check_health(release).context(Kind::FalseHealth)?;
        }
        for file in &self.model.cluster.purges {
            eventually("the erasure", TIMEOUT, || self.ensure_on_no_disk(*file))
                .context(Kind::SecretOnDisk)?;
        }
        self.check_pins()
    }

    /// Fails if a pin is missing. A listing has no side effects, so this runs after every step.
    pub(super) fn check_pins(&self) -> Result<()> {
        self.ensure_pinned(&self.model.cluster.pins)
            .context(Kind::PinLost)
    }

    pub(super) fn ensure_pinned(&self, releases: &Releases) -> Result<()> {
        match (releases - &self.listed(|row| row.pin.is_some())?).first() {
            Some(release) => bail!("{release} is not pinned"),
            None => Ok(()),
        }
    }

    /// Fails unless the bucket contains every release that it must retain, and no purged file.
    pub(super) fn check_bucket(&self) -> Result<()> {
        let model = &self.model;
        for release in &model.archived | &model.recoverable {
            // A listing that overlaps the rewrite of a pack may miss both the old and the new pack.
            let what = format!("the bytes of {release} in the bucket");
            eventually(what, TIMEOUT / 8, || self.ensure_in_bucket(release))
                .context(Kind::DeletedFromBucket)?;
        }
        for file in model.cluster.purges.iter().filter(|_| model.writes_bucket) {
            eventually("the erasure", TIMEOUT, || self.ensure_in_no_pack(*file))
                .context(Kind::SecretInBucket)?;
        }
        Ok(())
    }

    /// Fails unless a file is already erased everywhere. Call it after a purge has exited with 0.
    pub(super) fn check_erased_now(&self, file: File) -> Result<()> {
        self.ensure_on_no_disk(file).context(Kind::SecretOnDisk)?;
        if !self.model.cluster.has_archive {
            return Ok(());
        }
        self.ensure_in_no_pack(file).map_err(|error| {
            let status = self.fleet.status(self.gateway()).unwrap_or_default();
            if status["archive"]["purge_pending"] == true {
                error.context(Kind::FalseSuccess)
            } else {
                error.context(Kind::SecretInBucket)
            }
        })
    }

    /// Returns `true` if there may be damage, which archive commands and purges are allowed to
    /// report.
    pub(super) fn may_have_damage(&self) -> Result<bool> {
        let cluster = &self.model.cluster;
        // A guarantee covers a weak key only if it has the same build as the strong key.
        let is_pullable = |row: &RefRow| {
            cluster.pullable.iter().any(|release| {
                row.uri.starts_with(&release.uri())
                    || build_of(*release, row) == Some(cluster.build(*release))
            })
        };
        let may_be_damaged =
            |row: &RefRow| (row.pin.is_some() || row.archive != 0) && !is_pullable(row);
        Ok(self.model.bucket_is_damaged || self.rows()?.iter().any(may_be_damaged))
    }

    pub(super) fn wait_pull(&self, release: Release, build: Build, node: usize) -> Result<()> {
        eventually(format!("a pull of {release}"), TIMEOUT, || {
            self.pull(release, build, node)
        })
    }

    fn pull(&self, release: Release, build: Build, node: usize) -> Result<()> {
        let node = self.fleet.node(node);
        match release {
            Release::BUILT => self.builder()?.pull(node),
            _ => release.artifact(build).pull(&BlockingClient::of(node)?),
        }
    }

    /// Fails unless a pinned release without a guarantee either can be pulled or is reported as
    /// damaged. If a member is down, it may have the missing blob, so the commands must fail but
    /// need not name the release.
    fn check_health(&self, release: Release) -> Result<()> {
        eventually(format!("status to name {release}"), TIMEOUT, || {
            let build = self.model.cluster.build(release);
            let Err(miss) = self.pull(release, build, self.gateway()) else {
                return Ok(());
            };
            let damaged = &self.fleet.status(self.gateway())?["damaged_refs"];
            let is_named = damaged.to_string().contains(&release.uri());
            ensure!(is_named || self.model.down.is_some(), "{miss:#}");
            for args in [
                &["status", "--check"][..],
                &["ref", "verify", &(release.uri() + "*")],
            ] {
                let response = self.run(args)?;
                ensure!(!response.is_success(), "{miss:#}, but: {}", response.text);
            }
            Ok(())
        })
    }

    /// Lists the refs of the default instance.
    pub(super) fn rows(&self) -> Result<Vec<RefRow>> {
        self.rows_of("")
    }

    pub(super) fn rows_of(&self, instance: &str) -> Result<Vec<RefRow>> {
        let mut rows = eventually("the refs", TIMEOUT, || self.fleet.refs(self.gateway()))?;
        rows.retain(|row| row.instance == instance);
        Ok(rows)
    }

    /// Returns the releases that have a ref with this property.
    fn listed(&self, has_property: impl Fn(&RefRow) -> bool) -> Result<Releases> {
        let mut rows = self.rows()?;
        rows.retain(has_property);
        let is_listed =
            |release: &Release| rows.iter().any(|row| row.uri.starts_with(&release.uri()));
        Ok(Release::all().filter(is_listed).collect())
    }

    fn ensure_in_bucket(&self, release: Release) -> Result<()> {
        let found = search(&self.download_packs()?, release.files())?;
        for file in release.files() {
            // Later markers may be split between two chunks.
            if let Some(marker) = file.markers().first() {
                ensure!(
                    found.iter().any(|found| found.marker == *marker),
                    "no pack has {file}"
                );
            }
        }
        Ok(())
    }

    fn ensure_in_no_pack(&self, file: File) -> Result<()> {
        ensure_none_found(file, &search(&self.download_packs()?, [file])?)
    }

    fn ensure_on_no_disk(&self, file: File) -> Result<()> {
        if self.model.has_unlisted_chunks && !file.is_small() {
            return Ok(());
        }
        for node in self.fleet.healthy() {
            ensure_none_found(file, &search(&self.fleet.node(node).data(), [file])?)?;
        }
        Ok(())
    }
}

fn ensure_none_found(file: File, found: &[Found]) -> Result<()> {
    found.first().map_or(Ok(()), |first| {
        let count = found.len();
        let all = file.markers().len();
        let path = first.path.display();
        Err(anyhow!(
            "{count} of the {all} markers of {file} remain, for example in {path}"
        ))
    })
}
