//! Protobuf conversions of searches for action results.

use weir_core::{Error, types::key::ActionKey};
use weir_proto::cluster::{
    FindResultsRequest, FindResultsResponse, ResultEvent as EventMessage, ResultEventsResponse,
    ResultFilter as FilterMessage, find_results_response::Found as FoundMessage,
};

use super::{FoundResult, ResultEvent, ResultPage};
use crate::{ResultFilter, identity::IdentityPattern, purges::ActionHash};

pub fn action_key(packed: &[u8]) -> Result<ActionKey, Error> {
    let key = packed.try_into().map(ActionKey);
    key.map_err(|_| Error::Invalid(format!("{} bytes are not an action key", packed.len())))
}

fn optional_key(packed: &[u8]) -> Result<Option<ActionKey>, Error> {
    (!packed.is_empty()).then(|| action_key(packed)).transpose()
}

fn pack(key: Option<ActionKey>) -> Vec<u8> {
    key.map_or_else(Vec::new, |key| key.0.to_vec())
}

/// Decodes a result filter from its Protobuf message, which is sent both by nodes and by admin
/// clients.
pub fn filter_of(message: FilterMessage) -> Result<ResultFilter, Error> {
    let actions = message.actions.iter().map(|hash| {
        let hash = (&**hash).try_into().map(ActionHash);
        hash.map_err(|_| Error::Invalid("the hash of an action has 32 bytes".into()))
    });
    let mut actions = actions.collect::<Result<Vec<_>, _>>()?;
    actions.sort_unstable();
    Ok(ResultFilter {
        instance: message.instance,
        written_by: IdentityPattern::new(&message.written_by).canonical().into(),
        since: message.since,
        until: message.until,
        actions,
    })
}

pub fn encode_request(filter: &ResultFilter, after: Option<ActionKey>) -> FindResultsRequest {
    let actions = filter.actions.iter();
    FindResultsRequest {
        filter: Some(FilterMessage {
            instance: filter.instance.clone(),
            written_by: filter.written_by.clone(),
            since: filter.since,
            until: filter.until,
            actions: actions.map(|hash| hash.0.to_vec().into()).collect(),
        }),
        after: pack(after).into(),
    }
}

pub fn decode_request(
    request: FindResultsRequest,
) -> Result<(ResultFilter, Option<ActionKey>), Error> {
    let filter = filter_of(request.filter.unwrap_or_default())?;
    Ok((filter, optional_key(&request.after)?))
}

pub fn page_message(page: ResultPage) -> FindResultsResponse {
    let found = page.found.into_iter().map(|(key, found)| FoundMessage {
        action: key.0.to_vec().into(),
        version: found.version,
        record: Some(found.record),
    });
    FindResultsResponse {
        found: found.collect(),
        next: pack(page.next).into(),
    }
}

pub fn page_of(message: FindResultsResponse) -> Result<ResultPage, Error> {
    let found = message.found.into_iter().map(|found| {
        let result = FoundResult {
            version: found.version,
            record: found.record.unwrap_or_default(),
        };
        Ok((action_key(&found.action)?, result))
    });
    Ok(ResultPage {
        found: found.collect::<Result<_, Error>>()?,
        next: optional_key(&message.next)?,
    })
}

/// Encodes result events as Protobuf messages, which are sent both to nodes and to admin clients.
#[must_use]
pub fn event_messages(events: Vec<ResultEvent>) -> Vec<EventMessage> {
    let events = events.into_iter().map(|event| EventMessage {
        at: event.at,
        refused: event.refused,
    });
    events.collect()
}

pub fn events_of(message: ResultEventsResponse) -> Vec<ResultEvent> {
    let events = message.events.into_iter().map(|event| ResultEvent {
        at: event.at,
        refused: event.refused,
    });
    events.collect()
}
