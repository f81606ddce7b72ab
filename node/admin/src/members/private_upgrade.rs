//! Writes into the access rules what keeps an upgraded cluster closed.
//!
//! Before cluster version 16, `--private` overrode the rules on the node that had it, and a cluster
//! without rules admitted everybody. Once the rules themselves deny anonymous clients, a node that
//! joins, a rollback and a recovery all keep the cluster closed.

use tonic::Status;
use weir_auth::access::{Access, StoredRules, edit};
use weir_metadata::{ClusterState, Command};
use weir_monitor::member_reports::MemberReports;
use weir_net::address::{host_and_port, is_loopback};

use super::Members;

impl Members {
    /// Changes the access rules in `state` if a node of the previous release, or one without
    /// `--private`, would admit anonymous clients that this cluster denies.
    pub(super) async fn keep_closed(
        &self,
        state: &ClusterState,
        reports: &MemberReports,
    ) -> Result<(), Status> {
        let is_private = reports.responding().any(|(_, report)| report.private);
        // `weir dev` has no rules, so that its user needs no token.
        let is_on_one_machine = state.members.values().all(|member| {
            host_and_port(&member.client_address).is_ok_and(|(host, _)| is_loopback(&host))
        });
        if state.version.is_finalized() || (!is_private && is_on_one_machine) {
            return Ok(());
        }
        let stored = StoredRules::parse(&state.access.text);
        // Rules that cannot be read deny everything.
        let Ok(access) = Access::read(&stored.text) else {
            return Ok(());
        };
        let closed = if is_private && (!access.has_rules() || access.admits_anonymous()) {
            edit::close_to_anonymous(&stored.text)
        } else if !access.has_rules() {
            edit::with_others_denied(&stored.text)
        } else {
            return Ok(());
        };
        let closed = closed.map_err(|error| Status::internal(error.to_string()))?;
        let text = stored.replaced_by(&closed);
        let replaces = state.access.revision;
        self.cluster
            .propose(Command::SetAccess { text, replaces })
            .await?;
        tracing::warn!(
            "the access rules were changed to deny anonymous clients; see `weir access`"
        );
        Ok(())
    }
}
