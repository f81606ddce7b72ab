//! A request body whose beginning is in memory, so that it can be inspected and still be forwarded.

use std::mem;

use bytes::{Buf, Bytes};
use futures::{StreamExt, stream};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use tonic::{Status, body::Body};

use crate::budget::{Budget, Permit};

/// Maximum number of bytes that are buffered. It covers a full batch of blobs. A longer request
/// cannot be repeated after a connection has failed.
pub(crate) const MAX_BUFFERED_BYTES: usize = 5 << 20;

/// The bytes that each request may buffer without waiting, so that no lookup queues behind uploads.
const FREE_BYTES: u64 = 32 << 10;

/// Size of the prefix of a gRPC message: a flag for compression, and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

pub(crate) struct Payload {
    buffers: Vec<Bytes>,
    buffered_bytes: usize,
    /// The part that has not been read, or `None` if the whole body is buffered.
    rest: Option<Body>,
}

impl From<Body> for Payload {
    fn from(body: Body) -> Self {
        Self {
            buffers: Vec::new(),
            buffered_bytes: 0,
            rest: Some(body).filter(|body| !body.is_end_stream()),
        }
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self {
            buffered_bytes: bytes.len(),
            buffers: vec![bytes],
            rest: None,
        }
    }
}

impl Payload {
    /// Waits for the memory that buffering this request takes. For gRPC, that is estimated from the
    /// first message.
    pub(crate) async fn reserve(&mut self, is_grpc: bool, from: &Budget) -> Result<Permit, Status> {
        let declared = if is_grpc {
            self.prefix().await?.map(|(_, length)| length as u64)
        } else {
            self.rest
                .as_ref()
                .map_or(Some(0), |body| body.size_hint().upper())
        };
        let limit = MAX_BUFFERED_BYTES as u64;
        let bytes = declared.unwrap_or(limit).min(limit);
        Ok(from.take(bytes.saturating_sub(FREE_BYTES)).await)
    }

    /// Returns the first gRPC message, or `None` if it is missing, compressed or too long.
    pub(crate) async fn first_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some((0, length @ ..MAX_BUFFERED_BYTES)) = self.prefix().await? else {
            return Ok(None);
        };
        let message = self.beginning(PREFIX_BYTES + length).await?;
        Ok(message.map(|message| message.slice(PREFIX_BYTES..)))
    }

    /// Buffers as much as the limit allows. Returns `true` if that is the whole body.
    pub(crate) async fn buffer(&mut self) -> Result<bool, Status> {
        self.fill(MAX_BUFFERED_BYTES).await?;
        Ok(self.rest.is_none())
    }

    /// Returns the body from its beginning. Only a completely buffered one can be taken again.
    pub(crate) fn take_body(&mut self) -> Body {
        let frames =
            |buffers: Vec<Bytes>| stream::iter(buffers).map(|bytes| Ok(Frame::data(bytes)));
        match self.rest.take() {
            None if self.buffered_bytes == 0 => Body::empty(),
            None => Body::new(StreamBody::new(frames(self.buffers.clone()))),
            Some(rest) => {
                let all = frames(mem::take(&mut self.buffers)).chain(BodyStream::new(rest));
                Body::new(StreamBody::new(all))
            }
        }
    }

    async fn prefix(&mut self) -> Result<Option<(u8, usize)>, Status> {
        let prefix = self.beginning(PREFIX_BYTES).await?;
        Ok(prefix.map(|mut prefix| (prefix.get_u8(), prefix.get_u32() as usize)))
    }

    /// Returns the first `length` bytes, or `None` if the body is shorter.
    async fn beginning(&mut self, length: usize) -> Result<Option<Bytes>, Status> {
        self.fill(length).await?;
        if self.buffered_bytes < length {
            return Ok(None);
        }
        if self.buffers[0].len() < length {
            self.buffers = vec![self.buffers.concat().into()];
        }
        Ok(Some(self.buffers[0].slice(..length)))
    }

    async fn fill(&mut self, length: usize) -> Result<(), Status> {
        while self.buffered_bytes < length
            && let Some(rest) = &mut self.rest
        {
            match rest.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => {
                    self.buffered_bytes += data.len();
                    self.buffers.push(data);
                }
                Some(Err(_trailers)) => {}
                None => self.rest = None,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload(bytes: &[u8], piece_bytes: usize) -> Payload {
        let pieces = Vec::from_iter(bytes.chunks(piece_bytes).map(Bytes::copy_from_slice));
        let frames = stream::iter(pieces).map(|bytes| Ok::<_, Status>(Frame::data(bytes)));
        Body::new(StreamBody::new(frames)).into()
    }

    #[tokio::test]
    async fn an_inspected_body_is_forwarded_unchanged() {
        for (bytes, message) in [
            (&b"\0\0\0\0\x02ab\0\0\0\0\x01c"[..], Some("ab")),
            (b"\x01\0\0\0\x02ab", None),
            (b"\0\0\0\0\x03ab", None),
            (b"\0\xff\xff\xff\xffab", None),
            (b"\0\0", None),
        ] {
            for piece_bytes in [1, 4, 100] {
                let mut payload = payload(bytes, piece_bytes);
                let first = payload.first_message().await.unwrap();
                assert_eq!(first, message.map(Bytes::from));
                let forwarded = payload.take_body().collect().await.unwrap();
                assert_eq!(forwarded.to_bytes(), bytes);
            }
        }
    }

    #[tokio::test]
    async fn only_a_body_within_the_limit_is_buffered_completely() {
        for (length, is_complete) in [(MAX_BUFFERED_BYTES - 1, true), (6 << 20, false)] {
            let mut payload = payload(&vec![7; length], 1 << 16);
            assert_eq!(payload.buffer().await.unwrap(), is_complete);
            for _ in 0..1 + usize::from(is_complete) {
                let body = payload.take_body().collect().await.unwrap();
                assert_eq!(body.to_bytes().len(), length);
            }
        }
    }
}
