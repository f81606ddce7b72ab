//! Identification of callers: gives the [`Connection`] of each request the identity behind
//! its credentials, and the access rules as they are now.
//!
//! Nothing is refused here: health checks need no rights, and arguments are checked before
//! them. So a long call is neither ended by new rules nor by the end of its token.

use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either};
use http::{Request, header::ORIGIN};
use tower::{Service, ServiceExt};

use super::{caller::Connection, hangup::Hangup};
use crate::access::{AccessSource, AppliedAccess, Identity};

/// The services of a port, whose callers are identified.
#[derive(Clone)]
pub(super) struct Identified<S> {
    pub(super) inner: S,
    pub(super) access: AccessSource,
}

impl<S, B> Service<Request<B>> for Identified<S>
where
    S: Service<Request<B>> + Clone + Send + 'static,
    S::Future: Send,
    S::Response: Send,
    S::Error: Send,
    B: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let extensions = request.extensions_mut();
        if let Some((connection, hangup)) = extensions.remove::<(Connection, Hangup)>() {
            extensions.insert(connection);
            extensions.insert(hangup);
        }
        if let Some(access) = self.access.now() {
            identify(&mut request, access);
            return Either::Left(self.inner.call(request));
        }
        let (inner, access) = (self.inner.clone(), self.access.clone());
        Either::Right(Box::pin(async move {
            if let Some(access) = access.soon().await {
                identify(&mut request, access);
            }
            inner.oneshot(request).await
        }))
    }
}

fn identify<B>(request: &mut Request<B>, access: AppliedAccess) {
    let Some(connection) = request.extensions().get::<Connection>() else {
        return;
    };
    let known = &connection.identity;
    // Any page would act with the address and the credentials of its browser (cross-site request
    // forgery). Browsers name the origin in all requests that may change something.
    let is_of_page = !request.method().is_safe() && request.headers().contains_key(ORIGIN);
    let identity = match is_of_page {
        true => Identity::Rejected("the request has the header Origin: web pages may only GET"),
        false => access
            .rules
            .identify(known, request.headers(), request.uri()),
    };
    if let Some(connection) = request.extensions_mut().get_mut::<Connection>() {
        connection.identity = identity;
        connection.access = Some(access);
    }
}
