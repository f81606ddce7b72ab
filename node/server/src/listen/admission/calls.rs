//! Limit of the calls that one caller has under way, over all its connections.
//!
//! A caller is an identity, or without credentials an address. Calls beyond the limit are
//! rejected and do not wait: waiting calls are what the limit bounds.

use std::{net::Ipv4Addr, sync::Arc};

use http::Extensions;
use http_body::Body;
use http_body_util::BodyExt;

use crate::listen::{
    caller::Connection,
    quota::{Holder, Quota, QuotaPermit},
};

/// The calls under way, by caller.
pub struct Calls(Arc<Quota>);

/// The error of a call that is one too many.
#[derive(Debug, thiserror::Error)]
#[error(
    "this identity or address has {0} calls in progress, its limit (api.calls_per_caller); try \
     again in a second, or on another node"
)]
pub struct TooManyCalls(usize);

impl Calls {
    pub(super) fn new(limit: usize) -> Self {
        Self(Quota::new(limit))
    }

    /// Counts the request with these extensions.
    pub fn admit(&self, request: &Extensions) -> Result<QuotaPermit, TooManyCalls> {
        self.0
            .take(holder_of(request.get()))
            .ok_or(TooManyCalls(self.0.limit))
    }
}

/// The caller behind a connection.
pub(super) fn holder_of(connection: Option<&Connection>) -> Holder {
    let holder = connection.and_then(|connection| {
        let machine = || Some(Holder::machine(connection.address?.ip()));
        Holder::proven(&connection.identity).or_else(machine)
    });
    holder.unwrap_or(Holder::Machine(Ipv4Addr::UNSPECIFIED.into()))
}

/// The body of an answer, whose call counts until it is sent or dropped.
pub fn counted<B: Body>(
    body: B,
    permit: QuotaPermit,
) -> impl Body<Data = B::Data, Error = B::Error> {
    // Unlike `map_frame`, this keeps the length of the body.
    body.map_err(move |error| {
        let _held = &permit;
        error
    })
}
