//! Splits a gRPC request body into messages, each of which has a five-byte length prefix.

use bytes::Bytes;
use futures::{Stream, stream};
use tonic::{Status, body::Body};
use weir_core::blob::STREAM_BUFFER_BYTES;
use weir_listener::listen::admission::{
    COPIES, OWN_BYTES,
    backlog::Backlog,
    request::{RequestBody, RequestError, TooLong},
};

const PREFIX_BYTES: usize = 5;

type Error = RequestError<Status>;

/// Parser state that tracks the message boundaries in a request body.
pub(crate) struct GrpcFraming {
    /// Maximum size of the next message.
    limit_bytes: usize,
    is_single: bool,
    weight: u64,
    prefix: [u8; PREFIX_BYTES],
    prefix_bytes: usize,
    /// Length of the current message, and the number of its bytes that have not arrived yet.
    length: usize,
    rest: usize,
}

impl GrpcFraming {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self {
            limit_bytes,
            is_single: false,
            weight: 1,
            prefix: [0; PREFIX_BYTES],
            prefix_bytes: 0,
            length: 0,
            rest: 0,
        }
    }

    /// Creates the framing for a request with a single message; further messages are limited to 0
    /// bytes. tonic would skip them and keep the first message, whose memory permit is released
    /// when the next one begins.
    pub(crate) fn single(limit_bytes: usize) -> Self {
        Self {
            is_single: true,
            ..Self::new(limit_bytes)
        }
    }

    /// Sets how many times each byte of a message counts against the memory budget.
    pub(crate) fn weighing(self, weight: u64) -> Self {
        Self { weight, ..self }
    }

    /// Consumes the bytes of `data` that belong to the current message, and returns their number.
    fn scan(&mut self, data: &[u8]) -> Result<usize, TooLong> {
        let mut taken = 0;
        if self.rest == 0 {
            taken = (PREFIX_BYTES - self.prefix_bytes).min(data.len());
            self.prefix[self.prefix_bytes..][..taken].copy_from_slice(&data[..taken]);
            self.prefix_bytes = (self.prefix_bytes + taken) % PREFIX_BYTES;
            if self.prefix_bytes > 0 {
                return Ok(taken);
            }
            let [_, length @ ..] = self.prefix;
            self.length = u32::from_be_bytes(length) as usize;
            if self.length > self.limit_bytes {
                return Err(TooLong {
                    bytes: self.length as u64,
                    limit_bytes: self.limit_bytes as u64,
                });
            }
            if self.is_single {
                self.limit_bytes = 0;
            }
            self.rest = self.length;
        }
        let content = self.rest.min(data.len() - taken);
        self.rest -= content;
        Ok(taken + content)
    }

    fn is_between_messages(&self) -> bool {
        self.rest == 0 && self.prefix_bytes == 0
    }

    /// Returns the memory needed to process the current message.
    fn working_bytes(&self) -> u64 {
        self.length as u64 * self.weight * COPIES
    }
}

/// Streams the bytes of a request as they arrive, for a handler that acquires its own memory
/// permits.
pub(super) fn streamed(
    body: RequestBody<Body>,
    framing: GrpcFraming,
) -> impl Stream<Item = Result<Bytes, Error>> {
    stream::try_unfold((body, framing), async |(mut body, mut framing)| {
        let Some(data) = body.next().await? else {
            return Ok(None);
        };
        let mut unscanned = &data[..];
        while !unscanned.is_empty() {
            unscanned = &unscanned[framing.scan(unscanned)?..];
        }
        Ok(Some((data, (body, framing))))
    })
}

/// Streams the bytes of a request, but holds each message back until it is complete and has a
/// memory permit.
pub(super) fn admitted(
    body: RequestBody<Body>,
    framing: GrpcFraming,
) -> impl Stream<Item = Result<Bytes, Error>> {
    let messages = Box::new(Messages {
        body,
        framing,
        unscanned: Bytes::new(),
        complete: None,
    });
    stream::try_unfold(messages, async |mut messages| {
        Ok(messages.next().await?.map(|data| (data, messages)))
    })
}

struct Messages {
    body: RequestBody<Body>,
    framing: GrpcFraming,
    unscanned: Bytes,
    /// Remaining bytes of the complete message that is being passed to the handler.
    complete: Option<Box<Backlog>>,
}

impl Messages {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if let Some(complete) = &mut self.complete
            && let Some(data) = complete.pop(STREAM_BUFFER_BYTES).await?
        {
            return Ok(Some(data));
        }
        self.complete = None;
        let Some(first) = self.next_piece().await? else {
            return Ok(None);
        };
        if self.framing.is_between_messages() && self.framing.working_bytes() <= OWN_BYTES {
            return Ok(Some(first));
        }
        Box::pin(self.gather(first)).await
    }

    /// Buffers the whole message that begins with `first`, and returns its first piece. A truncated
    /// message is passed on, and the handler rejects it.
    async fn gather(&mut self, first: Bytes) -> Result<Option<Bytes>, Error> {
        self.body.call().hold_message(None);
        let mut backlog = Box::new(self.body.backlog());
        let mut next = Some(first);
        while let Some(piece) = next.take() {
            backlog.push(piece, self.framing.working_bytes()).await?;
            if !self.framing.is_between_messages() {
                next = self.next_piece().await?;
            }
        }
        let permit = backlog.admit(self.framing.working_bytes()).await?;
        self.body.call().hold_message(Some(permit));
        Ok(self
            .complete
            .insert(backlog)
            .pop(STREAM_BUFFER_BYTES)
            .await?)
    }

    /// Returns the next bytes, all from one message, or `None` at the end of the request.
    async fn next_piece(&mut self) -> Result<Option<Bytes>, Error> {
        if self.unscanned.is_empty() {
            let Some(data) = self.body.next().await? else {
                return Ok(None);
            };
            self.unscanned = data;
        }
        let len = self.framing.scan(&self.unscanned)?;
        Ok(Some(self.unscanned.split_to(len)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(length: u32) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend_from_slice(&length.to_be_bytes());
        bytes.resize(5 + length as usize, 7);
        bytes
    }

    #[test]
    fn framing_is_followed_through_any_cuts() {
        let lengths = [0, 3, 300, 0, 70_000, 1];
        let all: Vec<u8> = lengths.into_iter().flat_map(message).collect();
        for cut in [1, 2, 4, 5, 6, 7, 1_000, all.len()] {
            let mut framing = GrpcFraming::new(70_000);
            let mut found = Vec::new();
            for mut piece in all.chunks(cut) {
                while !piece.is_empty() {
                    piece = &piece[framing.scan(piece).unwrap()..];
                    found.extend(
                        framing
                            .is_between_messages()
                            .then_some(framing.length as u32),
                    );
                }
            }
            assert_eq!(found, lengths);
        }
        let too_long = TooLong {
            bytes: 1 << 24,
            limit_bytes: 99,
        };
        assert_eq!(GrpcFraming::new(99).scan(&[0, 1, 0, 0, 0]), Err(too_long));
    }
}
