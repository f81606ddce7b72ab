//! Checks of retention rules: whether all nodes can read them, what they would retain, and how long
//! the disk space would last.

use std::sync::Arc;

use tonic::Status;
use weir_core::report::CompressionRatio;
use weir_metadata::ClusterState;
use weir_monitor::status::{RetentionPlan, StoredEstimate};
use weir_proto::cluster::PlanRetentionResponse;
use weir_replication::retention::{rules::Rules, survey::Survey};

use crate::{
    configuration::Configuration,
    progress::{Updates, run_while_connected},
    to_status,
};

/// Maximum number of messages queued for the caller. Progress messages are dropped while the queue
/// is full.
const MAX_QUEUED_MESSAGES: usize = 4;

/// Fails if the rules are invalid.
pub(super) fn check_rule_syntax(text: &str) -> Result<(), Status> {
    Rules::parse(text)
        .map(drop)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Fails if the rules add a name that no client can send.
pub(super) fn check_names(state: &ClusterState, text: &str) -> Result<(), Status> {
    let [old, new] =
        [&state.retention.rules.text, text].map(|text| Rules::parse(text).unwrap_or_default());
    let added = new
        .faults()
        .iter()
        .find(|fault| !old.faults().contains(fault));
    added.map_or(Ok(()), |fault| Err(Status::invalid_argument(fault)))
}

impl Configuration {
    /// Computes what the rules would retain, and streams the progress and then the plan. Dropping
    /// the stream cancels the work.
    pub(crate) async fn plan_retention(
        self: &Arc<Self>,
        rules: &str,
    ) -> Result<Updates<PlanRetentionResponse>, Status> {
        let parsed = Rules::parse(rules);
        let parsed = parsed.map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.cluster.fresh_state().await?;
        let job = Arc::clone(self);
        Ok(run_while_connected(
            MAX_QUEUED_MESSAGES,
            |sender| async move {
                let progress = |refs| {
                    let json = String::new();
                    sender.send_unless_full(|| PlanRetentionResponse { refs, json });
                    std::future::ready(())
                };
                let consensus = &*job.cluster.consensus;
                let now = job.cluster.now();
                let survey = job
                    .retention
                    .survey(consensus, parsed.clone(), now, progress);
                let survey = survey.await.map_err(to_status)?;
                let plan = job.retention_plan(&survey, &parsed).await?;
                sender.send(plan).await;
                Ok(())
            },
        ))
    }

    async fn retention_plan(
        &self,
        survey: &Survey,
        rules: &Rules,
    ) -> Result<PlanRetentionResponse, Status> {
        let reports = self.monitor.last_reports().await;
        let state = self.cluster.consensus.state().borrow().clone();
        let copies = u64::from(state.settings.replicas).min(state.members.len() as u64);
        let capacity = reports.high_water_bytes() / copies.max(1);
        let capacity = capacity - capacity / 100 * state.settings.build_reserve_percent;
        let compression = reports.compression();
        let plan = RetentionPlan {
            usage: survey.usage(rules, self.cluster.now()),
            kept_bytes: survey.kept_bytes(),
            capacity_bytes: capacity,
            full_in_days: survey.days_until_full(compression.expand(capacity)),
            stored: Some(stored_estimate(survey, rules, compression)),
        };
        let json = serde_json::to_string_pretty(&plan);
        let json = json.map_err(|error| Status::internal(error.to_string()))?;
        Ok(PlanRetentionResponse { refs: 0, json })
    }
}

fn stored_estimate(
    survey: &Survey,
    rules: &Rules,
    compression: CompressionRatio,
) -> StoredEstimate {
    let logical = survey.kept_bytes();
    // The two sizes are estimated from different samples, so the deduplicated one can come out
    // larger.
    let deduplicated = survey.census().kept_deduplicated_bytes.min(logical);
    let stored = compression.shrink(deduplicated);
    let rows = survey.deduplicated_rules(rules).into_iter();
    StoredEstimate {
        kept_bytes: stored,
        compression_saved_bytes: deduplicated - stored,
        deduplication_saved_bytes: logical - deduplicated,
        rules: rows
            .map(|row| (row.name, compression.shrink(row.bytes)))
            .collect(),
    }
}
