//! The joining service: adds machines to the cluster that prove that they have a join token.

use std::sync::Arc;

use hmac::Mac;
use tonic::{Request, Response, Status};
use weir_auth::tls::NodeTls;
use weir_proto::cluster::{
    IdentifyRequest, IdentifyResponse, JoinRequest, JoinResponse,
    joining_server::{Joining, JoiningServer},
};

use super::{Prover, mac, reachability, verify};
use crate::{Admin, attribution::Attributed};

pub struct JoiningService {
    pub admin: Arc<Admin>,
    pub tls: Arc<NodeTls>,
}

impl JoiningService {
    pub fn into_server(self) -> Attributed<JoiningServer<Self>> {
        Attributed(JoiningServer::new(self))
    }
}

#[tonic::async_trait]
impl Joining for JoiningService {
    async fn identify(
        &self,
        _: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyResponse>, Status> {
        let node_id = self.admin.cluster.me.0;
        Ok(Response::new(IdentifyResponse { node_id }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        let token = self.admin.members.join_token(request.token).await?;
        let proven = token
            .as_ref()
            .and_then(|token| verify(&token.key, &self.tls, &request.proof));
        let Some((token, certificate)) = token.zip(proven) else {
            return Err(Status::unauthenticated(
                "this join token is not known here, or has expired; create another one: \
                 weir join-token create",
            ));
        };
        if token.expires_at <= self.admin.cluster.now() {
            return Err(Status::unauthenticated(
                "this join token has expired; create another one: weir join-token create",
            ));
        }
        reachability::check(&request.peer_address).await?;
        if request.identifies {
            reachability::check_identity(&request.peer_address, request.node_id).await?;
        }
        let cluster = self.admin.members.join(request).await?;
        let proof = mac(&token.key, Prover::Cluster, &certificate).finalize();
        Ok(Response::new(JoinResponse {
            proof: proof.into_bytes().to_vec().into(),
            cluster_id: cluster.to_string(),
            // Read the CA after the node has become a member. A CA rotation now waits for the node,
            // so this copy is at most one phase behind.
            ca: self.tls.ca().pem(),
        }))
    }
}
