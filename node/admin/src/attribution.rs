//! Attributes every change to the caller whose request caused it.
//!
//! Passing the caller to each method would work until somebody adds a method and forgets it.
//! Instead, [`Attributed`] wraps whole services, and sets the task's [`Requester`] while a handler
//! or its response stream runs. Spawned tasks inherit it, and [`propose`] reads it.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture, stream};
use http::{Request, Response};
use http_body::Body as HttpBody;
use http_body_util::StreamBody;
use tonic::{body::Body, server::NamedService};
use tower::{BoxError, Service};
use weir_auth::access::{Identity, Permission};
use weir_core::{
    Error,
    task::{REQUESTER, Requester},
};
use weir_listener::listen::{Port, caller::Connection};
use weir_metadata::{
    Command,
    consensus::{Consensus, cluster_now},
    history::Author,
};

/// The identity of an administrator without credentials, such as one on the node's own machine. It
/// differs from `anonymous` so that reverting anonymous clients leaves the operators' pins alone.
const OPERATOR: &str = "operator";

/// The identity of a machine that joins. It has a join token, but no certificate yet.
const JOINING_NODE: &str = "join-token";

/// Proposes a command, attributed to the current request's caller if there is one.
pub(crate) async fn propose(
    consensus: &dyn Consensus,
    mut command: Command,
) -> Result<weir_metadata::Response, Error> {
    if command.withdraws() {
        let _ = REQUESTER.try_with(|requester| requester.has_withdrawn.store(true, Relaxed));
    }
    if let Some(author) = author() {
        let state = consensus.state().borrow().clone();
        command = state.attributed(command, author, cluster_now(consensus));
    }
    consensus.propose(command).await
}

/// Returns the caller of the current request. Background tasks have none.
pub(crate) fn author() -> Option<Author> {
    let author = REQUESTER.try_with(|requester| Author {
        identity: requester.identity.clone(),
        address: requester.address.clone(),
    });
    author.ok()
}

/// Wrapper around a service that attributes its changes to its callers in the history.
#[derive(Clone)]
pub struct Attributed<S>(pub(crate) S);

impl<S: NamedService> NamedService for Attributed<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, In, Out> Service<Request<In>> for Attributed<S>
where
    S: Service<Request<In>, Response = Response<Out>>,
    S::Future: Send + 'static,
    Out: HttpBody<Data = Bytes> + Send + 'static,
    Out::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let connection = request.extensions().get::<Connection>();
        let requester = Arc::new(connection.map(requester).unwrap_or_default());
        let response = REQUESTER.scope(Arc::clone(&requester), self.0.call(request));
        let scope = move |body| scoped(Body::new(body), requester);
        response.map(|response| Ok(response?.map(scope))).boxed()
    }
}

/// Sets the requester while a response body is polled, because streaming methods do their work at
/// that time.
fn scoped(mut body: Body, requester: Arc<Requester>) -> Body {
    if body.size_hint().exact().is_some() || body.is_end_stream() {
        return body;
    }
    Body::new(StreamBody::new(stream::poll_fn(move |context| {
        let poll = || Pin::new(&mut body).poll_frame(context);
        REQUESTER.sync_scope(Arc::clone(&requester), poll)
    })))
}

fn requester(connection: &Connection) -> Requester {
    let is_admin = connection.check_operator(Permission::Admin).is_ok();
    let address = connection
        .address
        .map(|address| address.ip().to_canonical());
    Requester {
        identity: match &connection.identity {
            _ if connection.port == Port::Peer => JOINING_NODE.into(),
            Identity::Anonymous | Identity::Expired | Identity::Rejected(_) if is_admin => {
                OPERATOR.into()
            }
            identity => identity.with_aliases(),
        },
        address: address
            .map(|address| address.to_string())
            .unwrap_or_default(),
        ..Requester::default()
    }
}
