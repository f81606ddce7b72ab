//! Response bodies that hold their memory permit until their bytes are sent.
//!
//! A response may stay in the send queue for as long as the client does not read. So the
//! permit belongs to the bytes themselves, not to the call that produced them.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::Response;
use http_body::{Frame, SizeHint};

use super::memory_budget::MemoryPermit;

/// Bytes that return their permit when the last slice of them is dropped.
struct PermittedBytes {
    bytes: Bytes,
    _permit: Arc<MemoryPermit>,
}

impl AsRef<[u8]> for PermittedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Attaches a permit to bytes, without copying them.
pub fn hold_permit(bytes: Bytes, permit: Arc<MemoryPermit>) -> Bytes {
    Bytes::from_owner(PermittedBytes {
        bytes,
        _permit: permit,
    })
}

/// Attaches the permit in the extensions of a response to its body. `wrap` gives the
/// new body the type of the old one.
pub fn attach_permit<B>(
    mut response: Response<B>,
    wrap: impl FnOnce(PermittedBody<B>) -> B,
) -> Response<B> {
    match response.extensions_mut().remove::<Arc<MemoryPermit>>() {
        Some(permit) => response.map(|inner| wrap(PermittedBody { inner, permit })),
        None => response,
    }
}

/// A response body whose bytes hold a permit.
pub struct PermittedBody<B> {
    inner: B,
    permit: Arc<MemoryPermit>,
}

impl<B: http_body::Body<Data = Bytes> + Unpin> http_body::Body for PermittedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = Pin::new(&mut self.inner).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|data| hold_permit(data, self.permit.clone())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::body::Body;
    use http_body_util::BodyExt;

    use super::*;
    use crate::listen::admission::memory_budget::{MemoryBudget, Overloaded};

    #[tokio::test(start_paused = true)]
    async fn room_is_given_back_when_the_last_byte_is_gone() {
        let budget = MemoryBudget::new(100, 1, Duration::from_secs(1));
        let acquire = || budget.for_the_node().acquire(60);
        let bytes = Bytes::from_static(b"some bytes");
        let mut response = Response::new(Body::new(http_body_util::Full::new(bytes)));
        let permit = Arc::new(acquire().await.unwrap());
        response.extensions_mut().insert(permit);
        let mut body = attach_permit(response, Body::new).into_body();
        let bytes = body.frame().await.unwrap().unwrap().into_data().unwrap();
        drop(body);
        let slice = bytes.slice(3..5);
        drop(bytes);
        assert_eq!(acquire().await.err(), Some(Overloaded { limit_bytes: 100 }));
        assert_eq!(&slice[..], b"e ");
        drop(slice);
        assert!(acquire().await.is_ok());
    }
}
