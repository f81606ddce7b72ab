//! The logs of builds between nodes: the service on the peer port, and the call to every member.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::future::join_all;
use tokio::time::timeout;
use tonic::{Request, Response, Status};
use weir_api::browse::builds::{BuildLogs, Gathered};
use weir_core::NodeId;
use weir_proto::cluster::{
    BuildQuery, BuildRecords,
    build_logs_client::BuildLogsClient,
    build_logs_server::{self, BuildLogsServer},
};
use weir_replication::peer::identity;

use crate::monitor::Monitor;

/// Deadline of a call to one member, including the handshake.
const CALL_DEADLINE: Duration = Duration::from_secs(2);

const MAX_RESPONSE_BYTES: usize = 20 << 20;

pub struct BuildLogsService(Arc<Monitor>);

impl Monitor {
    pub(crate) fn build_logs_service(self: &Arc<Self>) -> BuildLogsServer<BuildLogsService> {
        BuildLogsServer::new(BuildLogsService(Arc::clone(self)))
    }

    fn own_builds(&self, query: &BuildQuery) -> BuildRecords {
        let log = self.metrics.activity.builds();
        log.map(|log| log.read(query)).unwrap_or_default()
    }

    async fn builds_of(
        &self,
        id: NodeId,
        address: &str,
        query: &BuildQuery,
    ) -> Option<BuildRecords> {
        let channel = self.ca.peer_tls().dial()(address.to_owned()).await;
        let client = BuildLogsClient::new(channel.ok()?);
        let mut client = client.max_decoding_message_size(MAX_RESPONSE_BYTES);
        let mut request = Request::new(query.clone());
        identity::stamp(&mut request, self.cluster.id, self.cluster.me, id);
        Some(client.read(request).await.ok()?.into_inner())
    }
}

#[async_trait]
impl BuildLogs for Monitor {
    async fn read(&self, query: BuildQuery) -> Gathered<BuildRecords> {
        let reports = self.last_reports().await;
        let mut calls = Vec::new();
        for (id, member) in reports.members() {
            let (query, is_up) = (&query, reports.is_up(*id));
            calls.push(async move {
                let call = self.builds_of(*id, &member.peer_address, query);
                let records = match is_up {
                    _ if *id == self.cluster.me => Some(self.own_builds(query)),
                    true => timeout(CALL_DEADLINE, call).await.ok().flatten(),
                    false => None,
                };
                records.ok_or(&member.name)
            });
        }
        let (mut found, mut silent) = (BuildRecords::default(), Vec::new());
        for records in join_all(calls).await {
            match records {
                Ok(records) => {
                    found.builds.extend(records.builds);
                    found.rebuilds.extend(records.rebuilds);
                }
                Err(name) => silent.push(name.clone()),
            }
        }
        Gathered { found, silent }
    }
}

#[async_trait]
impl build_logs_server::BuildLogs for BuildLogsService {
    async fn read(&self, request: Request<BuildQuery>) -> Result<Response<BuildRecords>, Status> {
        let job = &self.0;
        identity::check(request.metadata(), job.cluster.id, job.cluster.me)?;
        let state = job.cluster.consensus.state().borrow().clone();
        identity::check_sender(request.metadata(), &state.removed)?;
        Ok(Response::new(self.0.own_builds(request.get_ref())))
    }
}
