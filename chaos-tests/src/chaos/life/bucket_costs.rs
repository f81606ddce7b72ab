//! Checks that the traffic to a bucket grows with a cluster's changes, and not with its size.

use std::{thread, time::Duration};

use anyhow::{Result, ensure};

use super::{RETRY_TIMEOUT, STEADY, command, set_archive};
use crate::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        random,
        stepped_time::{DAY, HOUR, MemoryBucket, SteppedTime, Traffic},
        wait::until,
    },
    workloads::{
        client::BlockingClient,
        synthetic_artifact::{Element, SyntheticArtifact},
    },
};

const MAX_IDLE_REQUESTS_PER_DAY: u64 = 200;

/// An idle day has more steps than allowed requests, so one request per step exceeds the limit.
const STEPS_PER_IDLE_DAY: u32 = 240;

/// Real time that a node gets after each step, for background work that the test cannot wait for.
const STEP_PAUSE: Duration = Duration::from_millis(100);

/// One node with many refs, which archives each build.
pub struct ArchivingNode {
    pub fleet: Fleet,
    pub bucket: MemoryBucket,
}

impl ArchivingNode {
    pub fn start(trial: &Trial, directory: &'static str, refs: usize) -> Result<Self> {
        let time = SteppedTime::new(trial)?;
        let bucket = MemoryBucket::start(&time)?;
        let mut options = Options {
            nodes: 1,
            refs,
            directory,
            time: Some(time),
            ..Options::plain()
        };
        options.settings.push("raft.snapshot_entries=100".into());
        let fleet = Fleet::on_loopback(trial, options)?;
        fleet.set_retention(
            "[[rule]]\nname = 'all'\nproject = 'synthetic'\nkeep = 'forever'\narchive = true",
        )?;
        set_archive(&fleet, &bucket, &[])?;
        Ok(Self { fleet, bucket })
    }

    /// Pushes a build with one new file of 16 kB and 500 kB that all builds share, and waits until
    /// it is archived. Versions must be consecutive from 1.
    pub fn archive_build(&self, version: u64) -> Result<SyntheticArtifact> {
        let files = [random::bytes(version, 16_000), random::bytes(0, 500_000)];
        let build = Element::named("app")
            .in_version(version)
            .success(files.map(Into::into));
        build.push(&BlockingClient::of(self.fleet.node(STEADY))?)?;
        self.fleet.skip_time(HOUR / 6)?;
        until("the build to be archived", 5 * RETRY_TIMEOUT, || {
            let archive = &self.fleet.status(STEADY)?["archive"];
            Ok(
                (archive["archived_refs"] == version + 1 && archive["waiting_refs"] == 0)
                    .then_some(()),
            )
        })?;
        Ok(build)
    }

    /// Returns the traffic of one push, and of a restart and another push.
    fn push_costs(&mut self) -> Result<[Traffic; 2]> {
        self.archive_build(1)?;
        self.bucket.take_traffic();
        self.archive_build(2)?;
        let running = self.bucket.take_traffic();
        self.fleet.stop(STEADY)?;
        self.fleet.start_all(&[STEADY])?;
        command(&self.fleet, &["ref", "list", "--project", "synthetic"])?;
        self.archive_build(3)?;
        Ok([running, self.bucket.take_traffic()])
    }
}

/// Fails if an archived push costs more than twice as much with `refs` refs as with 2,000, even
/// after a restart.
pub fn check_push_costs(trial: &Trial, refs: usize) -> Result<()> {
    let few = ArchivingNode::start(trial, "few", 2_000)?.push_costs()?;
    let many = ArchivingNode::start(trial, "many", refs)?.push_costs()?;
    let figures = format!("a push costs {few:?} at 2000 refs, and {many:?} at {refs}");
    trial.step(&figures);
    ensure!(
        many.iter().all(|traffic| traffic.bytes <= 2 * few[0].bytes),
        figures
    );
    Ok(())
}

/// Counts the requests of a leader on a day without changes, while its packs are due for a scrub.
pub(super) fn check_idle_requests(fleet: &Fleet, bucket: &MemoryBucket) -> Result<()> {
    fleet.skip_time(40 * DAY)?;
    command(fleet, &["archive", "sync"])?;
    bucket.take_traffic();
    for _ in 0..STEPS_PER_IDLE_DAY {
        fleet.skip_time(DAY / STEPS_PER_IDLE_DAY)?;
        thread::sleep(STEP_PAUSE);
    }
    let Traffic { requests, bytes } = bucket.take_traffic();
    fleet.trial().step(format!(
        "an idle day costs {requests} requests and {bytes} bytes"
    ));
    ensure!(
        (1..=MAX_IDLE_REQUESTS_PER_DAY).contains(&requests),
        "an idle day costs {requests} requests"
    );
    Ok(())
}
