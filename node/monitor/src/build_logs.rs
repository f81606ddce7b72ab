//! Exchanges build logs between nodes: the service on the peer port, and the calls to every member.

use std::{
    sync::{Arc, Weak},
    time::{Duration, UNIX_EPOCH},
};

use async_trait::async_trait;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};
use weir_core::{NodeId, background::Task, clock::system_now, task::spawn};
use weir_listener::build_log::BuildLog;
use weir_proto::cluster::{
    BuildQuery, BuildRecords, BuildStarts, BuildStartsNoted,
    build_logs_client::BuildLogsClient,
    build_logs_server::{self, BuildLogsServer},
};
use weir_replication::peer::{dial::Channel, identity};
use weir_web::browse::builds::{BuildLogs, Gathered};

use crate::Monitor;

/// Timeout of a call to one member, including the handshake.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_RESPONSE_BYTES: usize = 20 << 20;

/// The pause after an announcement, which bounds the calls that clients can cause.
const ANNOUNCEMENT_PAUSE: Duration = Duration::from_millis(100);

/// Announces each build that starts on this node to the other members. A member that misses an
/// announcement adds that build's calls to the previous build.
pub async fn announce_starts(monitor: Weak<Monitor>, log: Arc<BuildLog>, task: Task) {
    loop {
        let starts = log.next_starts().await;
        let Some(monitor) = monitor.upgrade() else {
            return;
        };
        let run = task.begin();
        let state = monitor.poller.consensus.state().borrow().clone();
        for (&id, member) in state
            .members
            .iter()
            .filter(|member| *member.0 != monitor.poller.me)
        {
            let monitor = Arc::clone(&monitor);
            let address = member.peer_address.clone();
            let request = monitor.request_to(
                id,
                BuildStarts {
                    starts: starts.clone(),
                },
            );
            spawn(timeout(CALL_TIMEOUT, async move {
                monitor
                    .build_log_at(address)
                    .await?
                    .announce(request)
                    .await
                    .ok()
            }));
        }
        drop((run, monitor));
        sleep(ANNOUNCEMENT_PAUSE).await;
    }
}

pub struct BuildLogsService(Arc<Monitor>);

impl Monitor {
    pub fn build_logs_service(self: &Arc<Self>) -> BuildLogsServer<BuildLogsService> {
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
        let mut client = self.build_log_at(address.to_owned()).await?;
        let request = self.request_to(id, query.clone());
        Some(client.read(request).await.ok()?.into_inner())
    }

    async fn build_log_at(&self, address: String) -> Option<BuildLogsClient<Channel>> {
        let channel = self.ca.peer_tls().dial()(address).await.ok()?;
        Some(BuildLogsClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES))
    }

    fn request_to<T>(&self, id: NodeId, message: T) -> Request<T> {
        let mut request = Request::new(message);
        identity::stamp(&mut request, self.cluster, self.poller.me, id);
        request
    }
}

#[async_trait]
impl BuildLogs for Monitor {
    async fn read(&self, query: BuildQuery) -> Gathered<BuildRecords> {
        let reports = self.last_reports().await;
        let mut calls = Vec::new();
        for (id, member) in reports.members() {
            let query = &query;
            let is_up = reports.is_up(*id);
            calls.push(async move {
                let call = self.builds_of(*id, &member.peer_address, query);
                let records = if *id == self.poller.me {
                    Some(self.own_builds(query))
                } else if is_up {
                    timeout(CALL_TIMEOUT, call).await.ok().flatten()
                } else {
                    None
                };
                records.ok_or(&member.name)
            });
        }
        let mut found = BuildRecords::default();
        let mut unresponsive = Vec::new();
        for records in join_all(calls).await {
            match records {
                Ok(records) => {
                    found.builds.extend(records.builds);
                    found.rebuilds.extend(records.rebuilds);
                }
                Err(name) => unresponsive.push(name.clone()),
            }
        }
        Gathered {
            found,
            unresponsive,
        }
    }
}

impl BuildLogsService {
    fn check<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let monitor = &self.0;
        identity::check(request.metadata(), monitor.cluster, monitor.poller.me)?;
        let state = monitor.poller.consensus.state().borrow().clone();
        identity::check_sender(request.metadata(), &state.removed)
    }
}

#[async_trait]
impl build_logs_server::BuildLogs for BuildLogsService {
    async fn read(&self, request: Request<BuildQuery>) -> Result<Response<BuildRecords>, Status> {
        self.check(&request)?;
        Ok(Response::new(self.0.own_builds(request.get_ref())))
    }

    async fn announce(
        &self,
        request: Request<BuildStarts>,
    ) -> Result<Response<BuildStartsNoted>, Status> {
        self.check(&request)?;
        if let Some(log) = self.0.metrics.activity.builds() {
            let now = system_now().duration_since(UNIX_EPOCH).unwrap_or_default();
            log.note_starts(request.into_inner().starts, now.as_millis() as u64);
        }
        Ok(Response::new(BuildStartsNoted {}))
    }
}
