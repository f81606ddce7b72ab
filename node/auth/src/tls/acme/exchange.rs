//! The peer RPC with which two nodes exchange their ACME state.

use std::{collections::HashSet, sync::Arc, sync::atomic::Ordering::SeqCst, time::Duration};

use anyhow::Context;
use futures::{StreamExt, stream};
use tokio::time::timeout;
use tonic::{Request, Response, Status};
use weir_core::NodeId;
use weir_proto::cluster::{
    AcmeChallenge, AcmeState,
    acme_client::AcmeClient,
    acme_server::{self, AcmeServer},
};
use weir_replication::peer::identity::{self, stamp};

use super::{Acme, certificate::Certificate, record::Record};

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_CALLS: usize = 64;

/// A summary of the other members' responses to an exchange.
#[derive(Default)]
pub(super) struct Survey {
    /// The members that need the same certificate as this node.
    pub(super) partners: Vec<NodeId>,
    /// `true` if one of the partners is currently ordering the certificate.
    pub(super) is_partner_ordering: bool,
    pub(super) has_unreachable_members: bool,
    /// The PEM text of the certificates that the members serve.
    served: HashSet<String>,
}

impl Survey {
    /// Returns `false` only if every other member has confirmed that it does not serve this
    /// certificate.
    pub(super) fn may_serve(&self, certificate: &Certificate) -> bool {
        self.has_unreachable_members || self.served.contains(&certificate.pem)
    }
}

impl Acme {
    /// Returns the gRPC service for the peer port. The port must restrict it to callers with a node
    /// certificate.
    pub fn service(self: &Arc<Self>) -> AcmeServer<Self> {
        AcmeServer::from_arc(Arc::clone(self))
    }

    /// Sends the record and these challenges to all members, and merges their records.
    pub(super) async fn exchange(&self, challenges: Vec<AcmeChallenge>) -> Survey {
        let own = AcmeState {
            challenges,
            ..self.state()
        };
        let state = self.parts.consensus.state().borrow().clone();
        let mut calls = Vec::new();
        for (id, member) in state
            .members
            .iter()
            .filter(|member| *member.0 != self.parts.me)
        {
            let call = self.call(*id, member.peer_address.clone(), own.clone());
            calls.push(async { (*id, timeout(CALL_TIMEOUT, call).await) });
        }
        let mut responses = stream::iter(calls).buffer_unordered(CONCURRENT_CALLS);
        let mut survey = Survey::default();
        while let Some((id, response)) = responses.next().await {
            let decode =
                |other: AcmeState| Ok((serde_json::from_slice::<Record>(&other.record)?, other));
            match response.context("no response").flatten().and_then(decode) {
                Ok((record, other)) => {
                    survey.served.extend(
                        record
                            .certificates()
                            .map(|certificate| certificate.pem.clone()),
                    );
                    if self.merge(record) {
                        survey.partners.push(id);
                        survey.is_partner_ordering |= other.is_ordering;
                    }
                }
                Err(error) => {
                    tracing::debug!(node = %id, "cannot exchange the ACME state: {error:#}");
                    survey.has_unreachable_members = true;
                }
            }
        }
        survey
    }

    async fn call(&self, id: NodeId, address: String, own: AcmeState) -> anyhow::Result<AcmeState> {
        // Always use TLS, regardless of `tls.peer`, because the state contains private keys.
        let dial = self.parts.peer_tls.dial_only(id);
        let channel = dial(address).await.map_err(anyhow::Error::msg)?;
        let mut request = Request::new(own);
        stamp(&mut request, self.parts.cluster, self.parts.me, id);
        Ok(AcmeClient::new(channel)
            .exchange(request)
            .await?
            .into_inner())
    }

    fn state(&self) -> AcmeState {
        // Read the flag before the record: once the flag is cleared, the record contains the
        // outcome of the order.
        let is_ordering = self.is_ordering.load(SeqCst);
        let record = serde_json::to_vec(&*self.record.lock());
        AcmeState {
            record: record.unwrap_or_default().into(),
            challenges: Vec::new(),
            is_ordering,
        }
    }

    /// Merges another node's record into this node's. Returns `true` if both have the same scope.
    fn merge(&self, other: Record) -> bool {
        self.parts.config.is_enabled()
            && self.update(|record| {
                let is_partner = record.scope == other.scope;
                record.merge(other);
                is_partner
            })
    }
}

#[tonic::async_trait]
impl acme_server::Acme for Acme {
    async fn exchange(&self, request: Request<AcmeState>) -> Result<Response<AcmeState>, Status> {
        identity::check(request.metadata(), self.parts.cluster, self.parts.me)?;
        let state = self.parts.consensus.state().borrow().clone();
        let sender = identity::sender(request.metadata());
        if !sender.is_some_and(|id| state.members.contains_key(&id)) {
            return Err(Status::permission_denied("the caller is not a member"));
        }
        let other = request.into_inner();
        for challenge in &other.challenges {
            let accepted = self.served.accept(challenge);
            accepted.map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        if let Ok(record) = serde_json::from_slice(&other.record) {
            self.merge(record);
        }
        Ok(Response::new(self.state()))
    }
}
