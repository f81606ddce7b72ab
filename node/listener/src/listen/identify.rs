//! Authenticates callers: stores the identity from each request's credentials, and the current
//! access rules, in its [`Connection`].
//!
//! Nothing is rejected here, because health checks need no permission, and arguments are validated
//! before permissions. A long call is not ended by new rules or by the expiry of its token.

use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either};
use http::{Request, header::ORIGIN};
use tower::{Service, ServiceExt};
use weir_auth::access::{AccessSource, AppliedAccess, Identity};

use super::{GzipOffered, caller::Connection, via::Via};
use crate::readiness::is_health_check;

/// A service wrapper that authenticates the caller of each request.
#[derive(Clone)]
pub(super) struct Identified<S> {
    pub(super) inner: S,
    pub(super) access: AccessSource,
    /// `true` if requests are marked with [`GzipOffered`].
    pub(super) gzip: bool,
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
        if self.gzip {
            request.extensions_mut().insert(GzipOffered);
        }
        let is_urgent = || {
            let connection = request.extensions().get::<Connection>();
            is_health_check(request.uri().path())
                || connection.is_some_and(Connection::is_local_operator)
        };
        let is_ready = self.access.is_settled() || is_urgent();
        let waiting = match self.access.now().filter(|_| is_ready) {
            Some(access) => match identify(&mut request, access, true) {
                None => return Either::Left(self.inner.call(request)),
                waiting => waiting,
            },
            None => None,
        };
        let inner = self.inner.clone();
        let source = self.access.clone();
        Either::Right(Box::pin(async move {
            let waiting = match waiting {
                None => source
                    .soon()
                    .await
                    .and_then(|access| identify(&mut request, access, true)),
                waiting => waiting,
            };
            if let Some((key, access)) = waiting {
                key.await;
                identify(&mut request, access, false);
            }
            inner.oneshot(request).await
        }))
    }
}

/// Stores the caller's identity in the request. If `may_wait` is set and the token's signing key
/// may still be fetched, leaves the request unchanged and returns a future to await before trying
/// again.
fn identify<B>(
    request: &mut Request<B>,
    mut access: AppliedAccess,
    may_wait: bool,
) -> Option<(BoxFuture<'static, ()>, AppliedAccess)> {
    let connection = request.extensions().get::<Connection>()?;
    // A proxy that runs as root forwards the requests of others.
    if connection.is_own_user() && !connection.route.is_forwarded {
        access = access.for_operator();
    }
    let known = &connection.identity;
    let headers = request.headers();
    let uri = request.uri();
    // Otherwise any web page could act with its browser's address and credentials (cross-site
    // request forgery). Browsers send `Origin` in every request that may change something.
    let is_from_web_page = !request.method().is_safe() && headers.contains_key(ORIGIN);
    let identity = if is_from_web_page {
        Identity::Rejected(
            "the request has an Origin header, and web pages may only send GET requests",
        )
    } else {
        access.rules.identify(known, headers, uri)
    };
    if may_wait
        && matches!(identity, Identity::Rejected(_))
        && let Some(key) = access.rules.missing_key(headers, uri)
    {
        return Some((key, access));
    }
    let via = Via::of(headers);
    let connection = request.extensions_mut().get_mut::<Connection>()?;
    connection.via = via;
    connection.identity = identity;
    connection.access = Some(access);
    None
}
