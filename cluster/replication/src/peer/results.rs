//! `NewestResult` on both sides. Concurrent lookups share one call.
//!
//! A response may cover only the first of the actions: because it has reached its size limit,
//! because a record cannot be read, or because the peer runs an earlier release, which ignores all
//! but the first. The client asks for each of the others in a call of its own.

use bytes::Bytes;
use futures::{StreamExt, stream};
use weir_core::{
    Epoch, Error, Keyspace, NodeId,
    blob::{Inventory, Verified},
    types::key::ActionKey,
};
use weir_proto::cluster::{NewestResultRequest, NewestResultResponse};
use weir_state::action_records::codec::action_key;

use super::{
    EpochFenced,
    call::{GrpcPeers, miscounted},
    coalesce::GROUP_BYTES,
    codec,
};

/// Most actions in one call.
const CALL_ACTIONS: usize = 64;
/// Bytes of records after which a response takes no more.
const RESPONSE_BYTES: usize = 128 << 10;
/// Records that one call reads concurrently. Each has at most 1 MiB.
const CONCURRENT_READS: usize = 8;

/// The node, its epoch and the keyspace of the records. Lookups with the same target coalesce.
pub(super) type Target = (NodeId, Epoch, Keyspace);

impl GrpcPeers {
    /// As [`Peers::newest_result`](super::Peers::newest_result).
    pub(super) async fn newest_record(
        &self,
        target: Target,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error> {
        let (to, _, space) = target;
        let this = self.clone();
        let send = move |actions: Vec<ActionKey>| async move {
            let response = this.ask_for_records(target, &actions).await?;
            let further = response.further_records;
            if further.len() >= actions.len() {
                return Err(miscounted(to, further.len() + 1, actions.len()));
            }
            let records = [response.record].into_iter().chain(further);
            let mut records: Vec<_> = records.map(Some).collect();
            records.resize(actions.len(), None);
            Ok(records)
        };
        let share = GROUP_BYTES / CALL_ACTIONS as u64;
        let mut shared = self.results.call(target, vec![action], share, send).await?;
        let record = match shared.pop().flatten() {
            Some(record) => record,
            None => self.ask_for_records(target, &[action]).await?.record,
        };
        if record.is_empty() {
            return Ok(None);
        }
        let record = Verified::of_within(record, space);
        match record.digest().hash.starts_with(&action.0) {
            true => Ok(Some(record)),
            false => Err(Error::Internal(format!(
                "node {to} returned the result of another action"
            ))),
        }
    }

    async fn ask_for_records(
        &self,
        (to, epoch, space): Target,
        actions: &[ActionKey],
    ) -> Result<NewestResultResponse, Error> {
        let mut keys = actions.iter().map(|key| Bytes::copy_from_slice(&key.0));
        let message = NewestResultRequest {
            keyspace: space.pack().to_vec().into(),
            action: keys.next().unwrap_or_default(),
            epoch: epoch.0,
            further_actions: keys.collect(),
        };
        let asked = self.question(to, message, |mut client, request| async move {
            client.newest_result(request).await
        });
        asked.await
    }
}

/// Responds with the newest record of the first action, and of as many further ones as possible.
pub(super) async fn respond(
    store: &EpochFenced<dyn Inventory>,
    request: &NewestResultRequest,
) -> Result<NewestResultResponse, Error> {
    let (space, first) = codec::action(request)?;
    let mut actions = vec![first];
    for key in request.further_actions.iter().take(CALL_ACTIONS - 1) {
        actions.push(action_key(key)?);
    }
    let read = |action| async move {
        let newest = store.newest_result(space, action).await?;
        Ok::<_, Error>(newest.map(Verified::into_bytes).unwrap_or_default())
    };
    let mut records = stream::iter(actions).map(read).buffered(CONCURRENT_READS);
    let record = records.next().await.transpose()?.unwrap_or_default();
    let (mut bytes, mut further_records) = (record.len(), Vec::new());
    while bytes < RESPONSE_BYTES
        && let Some(Ok(record)) = records.next().await
    {
        bytes += record.len();
        further_records.push(record);
    }
    Ok(NewestResultResponse {
        record,
        further_records,
    })
}
