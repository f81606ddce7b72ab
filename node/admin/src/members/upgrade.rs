//! Finalizes an upgrade: raises the cluster version to the newest that all nodes support.

use std::{sync::Weak, time::Duration};

use tonic::Status;
use weir_core::background::Task;
use weir_metadata::{ClusterVersion, Command};
use weir_monitor::member_reports::MemberReports;

use crate::members::Members;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the access rules closed during an upgrade, and finalizes it when that is due. Ends once the
/// upgrade is finalized, or the admin listener is dropped.
pub(crate) async fn run(weak: Weak<Members>, task: Task) {
    while let Some(members) = weak.upgrade() {
        let state = members.cluster.consensus.state().borrow().clone();
        if state.version.is_finalized() {
            return;
        }
        let leader = members.cluster.consensus.roles().leader;
        if state.cluster.is_some() && leader.is_some() {
            let reports = members.monitor.last_reports().await;
            let step = async {
                members.keep_closed(&state, &reports).await?;
                if leader == Some(members.cluster.me)
                    && reports.seconds_to_finalization() == Some(0)
                {
                    let outcome = members.finalize().await?;
                    tracing::info!("all nodes have run this release for a week: {outcome}");
                }
                Ok::<_, Status>(())
            };
            if let Err(status) = task.run(step).await {
                tracing::debug!(%status, "cannot continue the upgrade; will retry");
            }
        }
        drop((members, state));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Members {
    /// Raises the cluster version. This is rejected while a node is down, because it may run an
    /// older release and would then be unable to return.
    pub(crate) async fn finalize(&self) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        let reports = MemberReports::collect(&self.poller).await;
        let version = reports.view.state().version;
        let unresponsive = reports.members().keys().filter(|id| !reports.is_up(**id));
        let unresponsive: Vec<_> = unresponsive.map(|id| reports.name(*id)).collect();
        if !unresponsive.is_empty() {
            return Err(Status::failed_precondition(format!(
                "cannot tell which versions {} would support: no response. Start or remove the \
                 nodes that are down, and try again",
                unresponsive.join(", ")
            )));
        }
        let newest = reports
            .responding()
            .map(|(_, report)| ClusterVersion(report.newest_version));
        let Some(common) = newest.min().filter(|common| *common > version) else {
            return unchanged(&reports, version);
        };
        self.keep_closed(&state, &reports).await?;
        self.cluster
            .propose(Command::RaiseVersion { version: common })
            .await?;
        Ok(format!(
            "the cluster has version {common} now; no node can go back to a weir that does not \
             support it"
        ))
    }
}

/// Explains why the cluster version stays unchanged. Returns an error if some nodes have to be
/// upgraded first.
fn unchanged(reports: &MemberReports, version: ClusterVersion) -> Result<String, Status> {
    let (older, newer): (Vec<_>, Vec<_>) = reports
        .responding()
        .partition(|(_, report)| report.newest_version <= version.0);
    if newer.is_empty() {
        return Ok(format!(
            "nothing changes: the cluster has version {version}, the newest that its nodes support"
        ));
    }
    let older = older.into_iter();
    let mut older: Vec<_> = older
        .map(|(id, report)| format!("{} (weir {})", reports.name(id), report.version))
        .collect();
    older.sort_unstable();
    Err(Status::failed_precondition(format!(
        "upgrade all nodes first: cluster version {version} is the newest for {}",
        older.join(", ")
    )))
}
