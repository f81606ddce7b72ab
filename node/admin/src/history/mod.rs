//! The history of changes for operators: listing it, reverting a writer, and lifting blocks.

mod blocks;
mod list;
pub(crate) mod owners;
mod revert;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};
use weir_auth::access::Permission;
use weir_cache::read_through::Transfers;
use weir_metadata::{
    ClusterState, RefKey,
    identity::{IdentityPattern, MAX_STORED_BYTES},
};
use weir_proto::cluster::{
    BlockedPush, BlocksRequest, ListHistoryRequest, ListHistoryResponse, RefName, RevertRequest,
    RevertResponse, history_server::History,
};

use crate::{
    cluster_handle::ClusterHandle,
    progress::Updates,
    refs::Refs,
    results::Results,
    service::{operator, reader},
    to_status,
};

/// Maximum number of concurrent requests for a page of the history. Further requests wait.
const MAX_CONCURRENT_LISTS: usize = 2;

/// The gRPC History service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct HistoryService {
    cluster: ClusterHandle,
    refs: Arc<Refs>,
    results: Arc<Results>,
    transfers: Transfers,
    list_permits: Arc<Semaphore>,
}

impl HistoryService {
    pub(crate) fn new(refs: Arc<Refs>, results: Arc<Results>, transfers: Transfers) -> Self {
        Self {
            cluster: refs.cluster.clone(),
            refs,
            results,
            transfers,
            list_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_LISTS)),
        }
    }

    /// Validates and parses a writer's identity pattern, and waits until this node's history is
    /// current.
    async fn prepare(&self, by: &str) -> Result<IdentityPattern, Status> {
        if by.is_empty() || by.len() > MAX_STORED_BYTES {
            return Err(Status::invalid_argument(format!(
                "expected an identity of 1 to {MAX_STORED_BYTES} bytes"
            )));
        }
        self.cluster.consensus.opened().await.map_err(to_status)?;
        self.cluster.fresh_state().await?;
        Ok(IdentityPattern::new(by))
    }

    fn state(&self) -> Arc<ClusterState> {
        self.cluster.consensus.state().borrow().clone()
    }
}

#[tonic::async_trait]
impl History for HistoryService {
    async fn list_history(
        &self,
        request: Request<ListHistoryRequest>,
    ) -> Result<Response<ListHistoryResponse>, Status> {
        let viewer = reader(&request)?;
        self.list(request.into_inner(), viewer)
            .await
            .map(Response::new)
    }

    type RevertStream = Updates<RevertResponse>;

    async fn revert(
        &self,
        request: Request<RevertRequest>,
    ) -> Result<Response<Self::RevertStream>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let RevertRequest {
            by,
            since,
            confirmed,
        } = request.into_inner();
        let pattern = self.prepare(&by).await?;
        if confirmed {
            tracing::info!(%operator, ?by, since, "an operator reverts a writer");
        }
        Ok(Response::new(revert::start(
            self.clone(),
            pattern,
            since,
            confirmed,
        )))
    }

    type BlocksStream = Updates<BlockedPush>;

    async fn blocks(
        &self,
        request: Request<BlocksRequest>,
    ) -> Result<Response<Self::BlocksStream>, Status> {
        operator(&request, Permission::Admin)?;
        let BlocksRequest { by, lift } = request.into_inner();
        let pattern = self.prepare(&by).await?;
        Ok(Response::new(blocks::select(
            self.cluster.clone(),
            pattern,
            lift,
        )))
    }
}

fn ref_name(key: &RefKey) -> RefName {
    RefName {
        instance: key.instance.clone(),
        uri: key.uri.clone(),
    }
}
