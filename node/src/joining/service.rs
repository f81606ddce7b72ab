//! The joining service: takes machines into the cluster that prove to have a join token.

use std::sync::Arc;

use hmac::Mac;
use tonic::{Request, Response, Status};
use weir_proto::cluster::{
    JoinRequest, JoinResponse,
    joining_server::{Joining, JoiningServer},
};

use super::{Prover, mac, reachability};
use crate::{
    admin::Admin,
    clock::seconds_until,
    tls::{ClusterCa, NodeTls},
};

pub(crate) struct JoiningService {
    pub(crate) admin: Arc<Admin>,
    pub(crate) tls: Arc<NodeTls>,
    pub(crate) ca: ClusterCa,
}

impl JoiningService {
    pub(crate) fn into_server(self) -> JoiningServer<Self> {
        JoiningServer::new(self)
    }
}

#[tonic::async_trait]
impl Joining for JoiningService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        let token = self.admin.join_token(request.token).await?;
        let certificate = self.tls.certificate();
        let proof = token.as_ref().map(|token| {
            let expected = mac(&token.key, Prover::Node, certificate);
            expected.verify_slice(&request.proof)
        });
        let Some((token, Ok(()))) = token.as_ref().zip(proof) else {
            return Err(Status::unauthenticated(
                "this join token is not known here, or has expired; create another one: \
                 weir token create",
            ));
        };
        if seconds_until(token.expires_at) == 0 {
            return Err(Status::unauthenticated(
                "this join token has expired; create another one: weir token create",
            ));
        }
        reachability::check(&request.peer_address).await?;
        let cluster = self.admin.join(request).await?;
        let proof = mac(&token.key, Prover::Cluster, certificate).finalize();
        Ok(Response::new(JoinResponse {
            proof: proof.into_bytes().to_vec().into(),
            cluster_id: cluster.to_string(),
            ca: self.ca.pem().to_owned(),
        }))
    }
}
