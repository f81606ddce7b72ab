//! The calls of a CA rotation between nodes: the service, and the client that calls every member.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context, anyhow};
use futures::{StreamExt, stream};
use tokio::time::timeout;
use tonic::{Request, Response, Status};
use weir_auth::tls::ClusterCa;
use weir_core::{NodeId, types::units::display::names_text};
use weir_metadata::{ClusterState, authority::CaId};
use weir_proto::cluster::{
    CaStepRequest, CaUsage, InspectCaRequest,
    ca_rotation_client::CaRotationClient,
    ca_rotation_server::{CaRotation, CaRotationServer},
};
use weir_replication::peer::identity::{self, stamp};

use crate::members::Members;

/// Timeout of a call to one member, which covers a handshake, a read barrier and a synced write.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of members that are called concurrently.
const CONCURRENT_CALLS: usize = 32;

/// The CA rotation service on the peer port.
pub struct CaRotationService(Arc<Members>);

impl Members {
    /// Returns the service through which another node drives this one through a CA rotation.
    pub(crate) fn ca_rotation_service(self: &Arc<Self>) -> CaRotationServer<CaRotationService> {
        CaRotationServer::new(CaRotationService(Arc::clone(self)))
    }

    /// Sends a rotation step to every member, or only inspects them if `step` is `None`. Fails
    /// unless all calls succeed.
    pub(super) async fn call_members(
        &self,
        state: &ClusterState,
        step: Option<&CaStepRequest>,
    ) -> Result<BTreeMap<NodeId, CaUsage>, Status> {
        let mut calls = Vec::new();
        for (id, member) in &state.members {
            calls.push(async move {
                let call = self.call_member(*id, &member.peer_address, step.cloned());
                let result = timeout(CALL_TIMEOUT, call).await;
                (*id, result.context("no response").flatten())
            });
        }
        let mut results = stream::iter(calls).buffer_unordered(CONCURRENT_CALLS);
        let mut usages = BTreeMap::new();
        let mut failures = Vec::new();
        while let Some((id, result)) = results.next().await {
            match result {
                Ok(usage) => drop(usages.insert(id, usage)),
                Err(error) => failures.push(format!("{} ({error:#})", state.members[&id].name)),
            }
        }
        if failures.is_empty() {
            Ok(usages)
        } else {
            Err(Status::unavailable(format!(
                "every member must participate, and these did not: {}. Start a member that is \
                 down, or remove it with `weir node remove --dead NAME`",
                names_text(failures)
            )))
        }
    }

    async fn call_member(
        &self,
        id: NodeId,
        address: &str,
        step: Option<CaStepRequest>,
    ) -> anyhow::Result<CaUsage> {
        if id == self.cluster.me {
            return self.take_step(step).await;
        }
        let dial = self.ca.peer_tls().dial_only(id);
        let channel = dial(address.to_owned()).await.map_err(anyhow::Error::msg)?;
        let mut client = CaRotationClient::new(channel);
        let mut request = Request::new(());
        stamp(&mut request, self.cluster.id, self.cluster.me, id);
        let response = match step {
            Some(step) => client.step(request.map(|()| step)).await,
            None => client.inspect(request.map(|()| InspectCaRequest {})).await,
        };
        let response = response.map_err(|status| anyhow!("{}", status.message()))?;
        Ok(response.into_inner())
    }

    /// Performs a rotation step on this node, if one is given, and reports how the node uses the
    /// CA.
    async fn take_step(&self, step: Option<CaStepRequest>) -> anyhow::Result<CaUsage> {
        let ca = &self.ca;
        if let Some(CaStepRequest { ca: id, pem }) = step {
            let id = CaId(id[..].try_into().context("expected a SHA-256")?);
            let new = (!pem.is_empty()).then(|| ClusterCa::from_pem(pem));
            ca.step(id, new).await?;
        }
        Ok(CaUsage {
            has_client_certificate: ca.client_bundle().is_some(),
            accepts_plain_text: ca.peer_tls().accepts_plain(),
            old_connections: ca.peer_tls().old_connections() as u32,
        })
    }
}

impl CaRotationService {
    async fn respond(
        &self,
        request: Request<Option<CaStepRequest>>,
    ) -> Result<Response<CaUsage>, Status> {
        let job = &self.0;
        identity::check(request.metadata(), job.cluster.id, job.cluster.me)?;
        let state = job.cluster.consensus.state().borrow().clone();
        identity::check_sender(request.metadata(), &state.removed)?;
        let usage = self.0.take_step(request.into_inner()).await;
        let usage = usage.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
        Ok(Response::new(usage))
    }
}

#[tonic::async_trait]
impl CaRotation for CaRotationService {
    async fn inspect(
        &self,
        request: Request<InspectCaRequest>,
    ) -> Result<Response<CaUsage>, Status> {
        self.respond(request.map(|_| None)).await
    }

    async fn step(&self, request: Request<CaStepRequest>) -> Result<Response<CaUsage>, Status> {
        self.respond(request.map(Some)).await
    }
}
