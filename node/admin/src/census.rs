//! The census: the leader counts the blobs and chunks of all refs, which shows what deduplication
//! saves.
//!
//! Retention passes count too, but daily, and running them more often would mark every kept blob
//! each time. A census only reads. Its result is an estimate that any leader can take again, so it
//! travels in the node's report and not through Raft.

use std::{sync::Weak, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use weir_core::{
    Error,
    report::{Census, Report},
};
use weir_replication::retention::RulesSource;
use weir_state::ClusterVersion;

use super::Admin;

/// Interval at which a node checks whether a census is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest pause between two counts, in a cluster that is known to store chunks and in any other.
const PAUSE_WITH_CHUNKS: Duration = Duration::from_secs(5);
const PAUSE_WITHOUT_CHUNKS: Duration = Duration::from_secs(300);
/// Longest pause, however long the last count took.
const LONGEST_PAUSE: Duration = Duration::from_secs(86_400);
/// Rest for each unit of work: after a page, and again after a whole count with its rests. So
/// counting takes 1 % of the time.
const REST_FACTOR: u32 = 9;
/// Longest rest after a page: a slower page has waited for a node that does not respond.
const LONGEST_REST: Duration = Duration::from_secs(10);

/// Takes a census whenever this node leads, the state has changed, and the pause is over. Ends when
/// the listener is dropped.
pub(super) async fn count_in_background(weak: Weak<Admin>, result: watch::Sender<Option<Census>>) {
    let (mut ended, mut took, mut counted) = (Instant::now(), Duration::ZERO, None);
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(admin) = weak.upgrade() else { return };
        let roles = admin.parts.consensus.roles();
        let version = admin.parts.consensus.state().borrow().version;
        if roles.leader != Some(admin.parts.me)
            || version < ClusterVersion::CHUNKING
            || counted == Some(roles.last_applied)
        {
            continue;
        }
        let reports = admin.last.lock().clone();
        let has_chunks =
            reports.is_some_and(|all| all.answers().any(|(_, report)| knows_of_chunks(report)));
        if ended.elapsed() < pause(took, has_chunks) {
            continue;
        }
        let begun = Instant::now();
        match admin.take_census().await {
            Ok(census) => {
                counted = Some(roles.last_applied);
                result.send_replace(Some(census));
            }
            Err(error) => tracing::debug!(%error, "the census of refs has failed; will retry"),
        }
        (ended, took) = (Instant::now(), begun.elapsed());
    }
}

impl Admin {
    async fn take_census(&self) -> Result<Census, Error> {
        let (consensus, retention) = (&*self.parts.consensus, &self.parts.retention);
        consensus.opened().await?;
        let rules = RulesSource::new(consensus.state()).rules();
        let mut page_begins = Instant::now();
        let rest = move |_| {
            let rest = (page_begins.elapsed() * REST_FACTOR).min(LONGEST_REST);
            page_begins = Instant::now() + rest;
            sleep(rest)
        };
        let survey = retention.survey(consensus, (*rules).clone(), self.now(), rest);
        Ok(survey.await?.census())
    }
}

fn knows_of_chunks(report: &Report) -> bool {
    report.chunked_upload_bytes > 0 || report.census.is_some_and(|it| it.saved_bytes() > 0)
}

/// The pause after a count that took this long.
fn pause(took: Duration, has_chunks: bool) -> Duration {
    let shortest = match has_chunks {
        true => PAUSE_WITH_CHUNKS,
        false => PAUSE_WITHOUT_CHUNKS,
    };
    (took * REST_FACTOR).clamp(shortest, LONGEST_PAUSE)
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
