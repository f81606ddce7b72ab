//! Streams live client requests to operators, filtered on the node.

use futures::{Stream, StreamExt, future::ready};
use tokio_stream::wrappers::{BroadcastStream, errors::BroadcastStreamRecvError};
use weir_listener::telemetry::request_names::is_success;
use weir_metadata::refs::is_within;
use weir_proto::cluster::{RequestFilter, RequestRow};

use crate::Monitor;

impl Monitor {
    /// Streams the requests that this node serves from now on and that match a filter. The stream
    /// ends when the access rules change, so that a revoked token cannot keep listening.
    pub fn tail(&self, filter: RequestFilter) -> impl Stream<Item = RequestRow> + use<> {
        let mut states = self.poller.consensus.state();
        let access = states.borrow().access.clone();
        let changed = async move { drop(states.wait_for(|state| state.access != access).await) };
        let requests = BroadcastStream::new(self.metrics.activity.tail());
        requests.take_until(changed).filter_map(move |request| {
            ready(match request {
                Ok(row) => fits(&filter, &row).then_some(row),
                Err(BroadcastStreamRecvError::Lagged(missed)) => Some(RequestRow {
                    missed,
                    ..RequestRow::default()
                }),
            })
        })
    }
}

fn fits(filter: &RequestFilter, row: &RequestRow) -> bool {
    let is_in = |prefix| {
        row.instance
            .as_ref()
            .is_some_and(|name| is_within(name, prefix))
    };
    filter.instance.as_deref().is_none_or(is_in)
        && row.client.contains(&filter.client)
        && row.method.contains(&filter.method)
        && row.micros >= filter.least_micros
        && !(filter.errors && is_success(&row.code))
        && !(filter.without_probes && row.probe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_of_a_filter_has_to_fit() {
        let row = RequestRow {
            client: "token:ci@192.0.2.7:4".into(),
            instance: Some("team/a".into()),
            method: "Fetch/FetchBlob".into(),
            code: "NOT_FOUND".into(),
            micros: 10,
            probe: true,
            ..RequestRow::default()
        };
        let filter = RequestFilter {
            instance: Some("team".into()),
            client: "token:ci".into(),
            method: "Fetch".into(),
            least_micros: 10,
            errors: false,
            without_probes: false,
        };
        assert!(fits(&filter, &row) && fits(&RequestFilter::default(), &row));
        let changes: [fn(&mut RequestFilter); 6] = [
            |filter| filter.instance = Some("tea".into()),
            |filter| filter.client = "192.0.2.8".into(),
            |filter| filter.method = "Push".into(),
            |filter| filter.least_micros = 11,
            |filter| filter.errors = true,
            |filter| filter.without_probes = true,
        ];
        for change in changes {
            let mut filter = filter.clone();
            change(&mut filter);
            assert!(!fits(&filter, &row), "{filter:?}");
        }
    }
}
