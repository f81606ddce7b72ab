//! Identification of callers: gives the [`Connection`] of each request the identity behind
//! its credentials, and the access rules as they are now.
//!
//! Nothing is rejected here: health checks need no rights, and arguments are checked before
//! them. So a long call is neither ended by new rules nor by the end of its token.

use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either};
use http::{Request, header::ORIGIN};
use tower::{Service, ServiceExt};
use weir_auth::access::{AccessSource, AppliedAccess, Identity};

use super::{GzipOffered, caller::Connection, via::Via};

/// The services of a port, whose callers are identified.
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
        let waiting = match self.access.now() {
            Some(access) => match identify(&mut request, access, true) {
                None => return Either::Left(self.inner.call(request)),
                waiting => waiting,
            },
            None => None,
        };
        let (inner, source) = (self.inner.clone(), self.access.clone());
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

/// Gives the request its identity. If it `may_wait` and its token names a key that can still be
/// fetched, leaves it as it is, and returns what to wait for before the next attempt.
fn identify<B>(
    request: &mut Request<B>,
    access: AppliedAccess,
    may_wait: bool,
) -> Option<(BoxFuture<'static, ()>, AppliedAccess)> {
    let known = &request.extensions().get::<Connection>()?.identity;
    let (headers, uri) = (request.headers(), request.uri());
    // Any page would act with the address and the credentials of its browser (cross-site request
    // forgery). Browsers name the origin in all requests that may change something.
    let is_of_page = !request.method().is_safe() && headers.contains_key(ORIGIN);
    let identity = match is_of_page {
        true => Identity::Rejected("the request has the header Origin: web pages may only GET"),
        false => access.rules.identify(known, headers, uri),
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
