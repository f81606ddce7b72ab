//! Raft's gRPC service for a process in which Raft may still be starting. Until it has started,
//! other nodes get an immediate error instead of waiting for a response.

use std::sync::Arc;

use tonic::{Request, Response, Status, Streaming};
use weir_proto::cluster::{Payload as Message, SnapshotChunk, raft_server::Raft as RaftApi};

use super::server::Service;
use crate::deferred::DeferredConsensus;

/// Raft's gRPC service, which is available as soon as the process starts.
#[derive(Clone)]
pub struct DeferredService(pub(crate) Arc<DeferredConsensus>);

impl DeferredService {
    fn raft(&self) -> Result<Service, Status> {
        let raft = self.0.raft();
        // Not UNAVAILABLE, because the connection works and the caller should keep it.
        let starting = || Status::aborted(DeferredConsensus::OPENING);
        Ok(raft.ok_or_else(starting)?.handler())
    }
}

#[tonic::async_trait]
impl RaftApi for DeferredService {
    async fn vote(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.raft()?.vote(request).await
    }

    async fn pre_vote(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.raft()?.pre_vote(request).await
    }

    async fn append_entries(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.raft()?.append_entries(request).await
    }

    async fn transfer_leader(
        &self,
        request: Request<Message>,
    ) -> Result<Response<Message>, Status> {
        self.raft()?.transfer_leader(request).await
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<Message>, Status> {
        self.raft()?.install_snapshot(request).await
    }

    async fn forward(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.raft()?.forward(request).await
    }

    async fn agreed_state(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.raft()?.agreed_state(request).await
    }

    async fn compare(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.raft()?.compare(request).await
    }

    async fn progress(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.raft()?.progress(request).await
    }

    async fn locate(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.raft()?.locate(request).await
    }

    async fn read_index(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.raft()?.read_index(request).await
    }
}
