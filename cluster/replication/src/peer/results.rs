//! Client and server side of the `NewestResult` call. Concurrent lookups share one call, and so do
//! concurrent proposals.
//!
//! A response may cover only the first few actions: because it has reached its size limit, or
//! because a record cannot be read. The client then requests each remaining action in a separate call.

use bytes::Bytes;
use futures::{StreamExt, stream};
use weir_core::{
    Epoch, Error, Keyspace, NodeId,
    blob::{BlobStore, Inventory, Verified},
    types::{digest::pack, key::ActionKey},
};
use weir_metadata::action_records::codec::action_key;
use weir_proto::cluster::{NewestResultRequest, NewestResultResponse, peer_client::PeerClient};

use super::{
    EpochFenced,
    batch::verify,
    call::{GrpcPeers, Traffic, miscounted},
    coalesce::GROUP_BYTES,
    codec,
    deadline::{STEP_DEADLINE, with_deadline},
    epoch_fence::replaces,
};

/// Maximum number of actions in one call.
const CALL_ACTIONS: usize = 64;
/// Total size of records at which a response is considered full.
const RESPONSE_BYTES: usize = 128 << 10;
/// Maximum number of records that one call reads concurrently. Each has at most 1 MiB.
const CONCURRENT_READS: usize = 8;

/// The node to call, the epoch of the request, and the keyspace of the records.
type Target = (NodeId, Epoch, Keyspace);

/// Calls with the same key are coalesced. The flag separates lookups from proposals, which wait for
/// a disk.
pub(super) type CallKey = (Target, bool);

/// An action whose newest record is requested, and optionally a record that is proposed to replace
/// it.
pub(super) type Query = (ActionKey, Option<Verified>);

/// The response of a peer for one action.
#[derive(Clone)]
pub(super) enum Reply {
    /// The peer's newest record, which is empty if it has none.
    Newest(Bytes),
    Accepted,
    LeftOut,
}

impl GrpcPeers {
    /// Implements [`Peers::newest_result`](super::Peers::newest_result), or
    /// [`Peers::propose_result`](super::Peers::propose_result) if the query includes a record.
    pub(super) async fn newest_record(
        &self,
        target: Target,
        (action, proposal): Query,
    ) -> Result<Option<Verified>, Error> {
        let (to, _, space) = target;
        let this = self.clone();
        let send = move |queries| async move { this.send_queries(target, queries).await };
        let bytes = proposal
            .as_ref()
            .map_or(0, |verified| verified.digest().size);
        let share = bytes.max(GROUP_BYTES / CALL_ACTIONS as u64);
        let key = (target, proposal.is_some());
        let query = || vec![(action, proposal.clone())];
        let reply = match self.results.call(key, query(), share, send).await?.pop() {
            Some(Reply::LeftOut) => self.send_queries(target, query()).await?.pop(),
            reply => reply,
        };
        match reply {
            Some(Reply::Accepted) => Ok(proposal),
            Some(Reply::Newest(record)) if record.is_empty() => Ok(None),
            Some(Reply::Newest(record)) if record.starts_with(&action.0) => {
                Ok(Some(Verified::of_within(record, space)))
            }
            _ => Err(Error::Internal(format!(
                "node {to} returned the result of another action"
            ))),
        }
    }

    async fn send_queries(
        &self,
        (to, epoch, space): Target,
        queries: Vec<Query>,
    ) -> Result<Vec<Reply>, Error> {
        let mut keys = queries
            .iter()
            .map(|(key, _)| Bytes::copy_from_slice(&key.0));
        let proposals = queries.iter().filter_map(|(_, proposal)| proposal.as_ref());
        let digests: Vec<_> = proposals.clone().map(Verified::digest).collect();
        let message = NewestResultRequest {
            keyspace: space.pack().to_vec().into(),
            action: keys.next().unwrap_or_default(),
            epoch: epoch.0,
            further_actions: keys.collect(),
            proposals: proposals.map(|record| record.bytes().clone()).collect(),
            proposal_digests: pack(&digests).into(),
        };
        let send =
            |mut client: PeerClient<_>, request| async move { client.newest_result(request).await };
        let response = if digests.is_empty() {
            self.lookup_call(to, message, send).await?
        } else {
            let traffic = Traffic::of_blobs(digests.iter().map(|digest| digest.size).sum());
            with_deadline(STEP_DEADLINE, to, self.call(to, traffic, message, send)).await?
        };
        let further = response.further_records;
        if further.len() >= queries.len() {
            return Err(miscounted(to, further.len() + 1, queries.len()));
        }
        let mut accepted = response.accepted.into_iter();
        let reply = |record| match accepted.next() {
            Some(true) => Reply::Accepted,
            _ => Reply::Newest(record),
        };
        let records = [response.record].into_iter().chain(further);
        let mut replies: Vec<_> = records.map(reply).collect();
        replies.resize(queries.len(), Reply::LeftOut);
        Ok(replies)
    }
}

/// Responds with the newest record of the first action, and of as many further ones as possible.
pub(super) async fn respond(
    store: &EpochFenced<dyn Inventory>,
    request: NewestResultRequest,
) -> Result<NewestResultResponse, Error> {
    let (space, first) = codec::action(&request)?;
    let mut actions = vec![first];
    for key in request.further_actions.iter().take(CALL_ACTIONS - 1) {
        actions.push(action_key(key)?);
    }
    let digests = codec::digests(&request.proposal_digests)?;
    let mut proposals = verify(digests, request.proposals).await?.into_iter();
    let read =
        |action| async move { Ok::<_, Error>((action, store.newest_result(space, action).await?)) };
    let mut records = stream::iter(actions).map(read).buffered(CONCURRENT_READS);
    let mut bytes = 0;
    let mut found = Vec::new();
    let mut newer = Vec::new();
    while bytes < RESPONSE_BYTES
        && let Some(read) = records.next().await
    {
        let (action, newest) = match read {
            Err(_) if !found.is_empty() => break,
            read => read?,
        };
        let proposal = proposals.next().transpose()?;
        if let Some(proposal) =
            proposal.filter(|verified| replaces(verified, space, action, newest.as_ref()))
        {
            newer.push((found.len(), proposal));
        }
        bytes += newest.as_ref().map_or(0, |record| record.bytes().len());
        found.push(newest.map(Verified::into_bytes).unwrap_or_default());
    }
    drop(records);
    let (places, newer): (Vec<_>, Vec<_>) = newer.into_iter().unzip();
    let mut accepted = Vec::new();
    if !newer.is_empty() {
        accepted.resize(found.len(), false);
        for (place, stored) in places.into_iter().zip(store.put_batch(newer).await) {
            if stored.is_ok() {
                (accepted[place], found[place]) = (true, Bytes::new());
            }
        }
    }
    let mut found = found.into_iter();
    Ok(NewestResultResponse {
        record: found.next().unwrap_or_default(),
        further_records: found.collect(),
        accepted,
    })
}
