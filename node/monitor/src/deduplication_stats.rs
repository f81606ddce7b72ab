//! The census: the leader counts the blobs and chunks of all refs, which shows what deduplication
//! saves.
//!
//! Retention passes count them too, but only daily, and running them more often would mark every
//! retained blob each time. A census only reads. Its result is an estimate that any leader can
//! recompute, so it is sent in the node's report and not through Raft.

use std::{sync::Weak, time::Duration};

use tokio::{sync::watch, time::Instant};
use weir_core::{
    Error,
    background::Task,
    report::{Census, Report},
    throttle::{DutyCycle, Pacer},
};
use weir_metadata::leader_loop::{LeaderLoop, Turn};
use weir_replication::retention::RulesSource;

use crate::Monitor;

/// Interval at which a node checks whether a census is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum pause between two censuses, in a cluster that is known to store chunks and in any other
/// cluster.
const PAUSE_WITH_CHUNKS: Duration = Duration::from_secs(5);
const PAUSE_WITHOUT_CHUNKS: Duration = Duration::from_secs(300);
/// Duty cycles applied after each page of refs, and again after each whole census including its
/// pauses. Together they limit counting to 1 % of the time.
const PAGE_DUTY_CYCLE: DutyCycle = DutyCycle::new(9.0, Duration::from_secs(10));
const CENSUS_DUTY_CYCLE: DutyCycle = DutyCycle::new(9.0, Duration::from_secs(86_400));

/// Takes a census whenever this node is the leader, the state has changed, and the pause has
/// elapsed. Ends when the admin listener is dropped.
pub async fn count_in_background(
    weak: Weak<Monitor>,
    result: watch::Sender<Option<Census>>,
    task: Task,
) {
    let mut ended = Instant::now();
    let mut took = Duration::ZERO;
    let mut counted = None;
    let mut turns = LeaderLoop::new(weak, CHECK_INTERVAL);
    while let Some(Turn { job, roles, .. }) = turns.next().await {
        if counted == Some(roles.last_applied) {
            continue;
        }
        let reports = job.last.lock().clone();
        let has_chunks =
            reports.is_some_and(|all| all.responding().any(|(_, report)| knows_of_chunks(report)));
        if ended.elapsed() < pause(took, has_chunks) {
            continue;
        }
        let begun = Instant::now();
        match task.run(job.count_deduplication()).await {
            Ok(census) => {
                counted = Some(roles.last_applied);
                result.send_replace(Some(census));
            }
            Err(error) => tracing::debug!(%error, "the census of refs has failed; will retry"),
        }
        (ended, took) = (Instant::now(), begun.elapsed());
    }
}

impl Monitor {
    async fn count_deduplication(&self) -> Result<Census, Error> {
        let consensus = &*self.poller.consensus;
        let retention = &self.retention;
        consensus.opened().await?;
        let rules = RulesSource::new(consensus.state()).rules();
        let mut pacer = Pacer::new(PAGE_DUTY_CYCLE, Instant::now());
        let pause_after_page = move |_| pacer.pause();
        let survey = retention.survey(consensus, (*rules).clone(), self.now(), pause_after_page);
        Ok(survey.await?.census())
    }
}

fn knows_of_chunks(report: &Report) -> bool {
    report.chunked_upload_bytes > 0 || report.census.is_some_and(|census| census.saved_bytes() > 0)
}

/// Returns the pause after a census that took this long.
fn pause(took: Duration, has_chunks: bool) -> Duration {
    let shortest = if has_chunks {
        PAUSE_WITH_CHUNKS
    } else {
        PAUSE_WITHOUT_CHUNKS
    };
    CENSUS_DUTY_CYCLE.at_least(shortest).pause(took)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_count_is_repeated_less_often_but_at_least_daily() {
        let seconds = |took, has_chunks| pause(Duration::from_secs(took), has_chunks).as_secs();
        assert_eq!([seconds(0, true), seconds(0, false)], [5, 300]);
        assert_eq!([seconds(600, true), seconds(600, false)], [5_400; 2]);
        assert_eq!(seconds(20_000, true), 86_400);
    }
}
