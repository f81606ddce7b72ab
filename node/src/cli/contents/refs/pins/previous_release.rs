//! Pins and unpins through a node whose release has no `Pins` service. Such a node has one pin per
//! ref, overwrites it unconditionally, and ignores filter conditions that it does not know.

use anyhow::{bail, ensure};
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use tonic::{Response, Status, Streaming};
use weir_core::types::printable::printable;
use weir_proto::cluster::{
    AddPinRequest, Pin, PinOutcome, PinRefsRequest, RefFilter, RemovePinsRequest,
    admin_client::AdminClient,
};
use weir_state::refs::rows::pins_of_row;

use super::Outcomes;
use crate::cli::{
    contents::refs::output::pin_text,
    shared::{
        connection::Connection,
        errors::{RpcResult, Unsupported},
    },
};

const UNSUPPORTED: Unsupported = Unsupported::NamedPins;

/// Waits for the first message of a response. An admin port responds to an unknown service with
/// HTTP 404, which becomes UNIMPLEMENTED only when the body is read.
pub(super) async fn started<T: Send + 'static>(
    response: Result<Response<Streaming<T>>, Status>,
) -> Result<BoxStream<'static, Result<T, Status>>, Status> {
    let mut rest = response?.into_inner();
    Ok(match rest.message().await? {
        Some(first) => stream::iter([Ok(first)]).chain(rest).boxed(),
        None => stream::empty().boxed(),
    })
}

pub(super) async fn add_pin(
    connection: Connection,
    request: AddPinRequest,
) -> anyhow::Result<Outcomes> {
    let filter = request.filter.unwrap_or_default();
    ensure!(
        request.name.is_empty() && filter.pin.is_empty(),
        "{UNSUPPORTED}"
    );
    let mut admin = AdminClient::new(connection);
    if !request.force {
        let end = |until| if until == 0 { u64::MAX } else { until };
        let pinned = RefFilter {
            pinned: Some(true),
            ..filter.clone()
        };
        let rows = admin.list_refs(pinned).await;
        let mut rows = rows.or_unsupported(UNSUPPORTED)?.into_inner();
        while let Some(row) = rows.message().await.or_unsupported(UNSUPPORTED)? {
            let pins = pins_of_row(&row);
            if let Some(longer) = pins.iter().find(|pin| end(pin.until) > end(request.until)) {
                bail!(
                    "nothing was pinned: {} is pinned {}, and this node runs an older weir that \
                     would shorten that. Use an upgraded node, or add --force",
                    printable(&row.uri),
                    pin_text(longer)
                );
            }
        }
    }
    let (until, note) = (request.until, request.note);
    let (filter, pin) = (Some(filter), Some(Pin { until, note }));
    let rows = admin.pin_refs(PinRefsRequest { filter, pin }).await;
    let outcomes = rows
        .or_unsupported(UNSUPPORTED)?
        .into_inner()
        .map_ok(|row| PinOutcome {
            failure: match &*row.lacks {
                "" => String::new(),
                blob => format!("no node has its blob {blob}"),
            },
            row: Some(row),
            ..PinOutcome::default()
        });
    Ok(outcomes.boxed())
}

pub(super) async fn remove_pins(
    connection: Connection,
    request: RemovePinsRequest,
) -> anyhow::Result<Outcomes> {
    let filter = request.filter.unwrap_or_default();
    let names = [&request.name, &request.owner, &filter.pin];
    ensure!(names.iter().all(|name| name.is_empty()), "{UNSUPPORTED}");
    let (mut admin, filter) = (AdminClient::new(connection), Some(filter));
    let rows = admin.pin_refs(PinRefsRequest { filter, pin: None }).await;
    // The returned rows contain the pins that were removed.
    let outcomes = rows
        .or_unsupported(UNSUPPORTED)?
        .into_inner()
        .map_ok(|mut row| {
            let removed = pins_of_row(&row);
            row.pin = None;
            PinOutcome {
                row: Some(row),
                removed,
                ..PinOutcome::default()
            }
        });
    Ok(outcomes.boxed())
}

#[cfg(test)]
mod tests {
    use tonic::{Code, service::Routes};
    use weir_proto::cluster::pins_client::PinsClient;

    use super::*;

    #[tokio::test]
    async fn an_admin_port_without_the_service_is_recognised() {
        let mut client = PinsClient::new(Routes::from(axum::Router::new()));
        let response = started(client.add_pin(AddPinRequest::default()).await).await;
        let code = response.err().map(|status| status.code());
        assert_eq!(code, Some(Code::Unimplemented));
    }
}
