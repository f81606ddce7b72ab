//! Counts the bytes of all calls between nodes, at both ends, by the zone of the other node.
//!
//! These are the bodies of requests and responses as they are sent, so after compression. Headers
//! and the framing of HTTP/2 and TLS are not included.

use std::sync::Arc;

use axum::{
    extract::Request,
    middleware::{self, Next},
};
use futures::{FutureExt, TryFutureExt};
use http_body_util::BodyExt;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;
use tonic::{body::Body, service::Routes};
use weir_core::NodeId;
use weir_listener::telemetry::peer_bytes::{PeerBytes, ZoneBytes};
use weir_metadata::ClusterState;
use weir_replication::peer::{
    dial::{BodyObserver, Dial},
    identity::FROM_KEY,
};

pub(super) struct PeerMeter {
    pub(super) bytes: PeerBytes,
    me: NodeId,
    state: watch::Receiver<Arc<ClusterState>>,
}

impl PeerMeter {
    pub(super) fn new(me: NodeId, state: watch::Receiver<Arc<ClusterState>>) -> Arc<Self> {
        let bytes = PeerBytes::default();
        Arc::new(Self { bytes, me, state })
    }

    /// Wraps `dial` so that the bytes of outgoing calls are counted.
    pub(super) fn dial(self: &Arc<Self>, dial: Dial) -> Dial {
        let meter = Arc::clone(self);
        Arc::new(move |address| {
            let meter = Arc::clone(&meter);
            let opened = dial(address).map_ok(move |channel| channel.observed_by(meter));
            opened.boxed()
        })
    }

    /// Wraps `routes` so that the bytes of incoming calls are counted.
    pub(super) fn routes(self: &Arc<Self>, routes: Routes) -> Routes {
        let meter = Arc::clone(self);
        let count = move |request: Request, next: Next| {
            let node = request.headers().get(FROM_KEY);
            let node = node.and_then(|node| node.to_str().ok()?.parse().ok().map(NodeId));
            let ZoneBytes { sent, received } = meter.of(node).clone();
            let request = request.map(|body| axum::body::Body::new(counted(body, received)));
            next.run(request)
                .map(|response| response.map(|body| axum::body::Body::new(counted(body, sent))))
        };
        Routes::from(routes.into_axum_router().layer(middleware::from_fn(count))).prepare()
    }

    /// Returns the counters for traffic with `node`. A node whose zone is unknown, such as a
    /// joining one, counts as being in another zone.
    fn of(&self, node: Option<NodeId>) -> &ZoneBytes {
        let state = self.state.borrow();
        let zone = |node| state.members.get(&node).map(|member| &member.zone);
        let theirs = node.and_then(zone);
        if theirs.is_some() && theirs == zone(self.me) {
            &self.bytes.same_zone
        } else {
            &self.bytes.other_zone
        }
    }
}

impl BodyObserver for PeerMeter {
    fn sent(&self, to: Option<NodeId>, body: Body) -> Body {
        Body::new(counted(body, self.of(to).sent.clone()))
    }

    fn received(&self, from: Option<NodeId>, body: Body) -> Body {
        Body::new(counted(body, self.of(from).received.clone()))
    }
}

fn counted<B: http_body::Body<Data = bytes::Bytes>>(
    body: B,
    counter: Counter,
) -> impl http_body::Body<Data = B::Data, Error = B::Error> {
    body.map_frame(move |frame| {
        counter.inc_by(frame.data_ref().map_or(0, |data| data.len() as u64));
        frame
    })
}
