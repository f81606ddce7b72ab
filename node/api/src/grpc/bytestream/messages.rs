//! Reader of the messages of ByteStream.Write, which passes their data on as they arrive.
//!
//! The generated codec would copy each message into a buffer of its own, and wait for its end. Here
//! the data are slices of the HTTP/2 frames in which they came. That needs `data` to be the last
//! field, as protobuf libraries write it. Any other message is buffered and decoded whole.
//!
//! The length of a message is checked before it gets here (`grpc::Admission`).

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use prost::{
    Message,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use tonic::{Code, Status, body::Body};
use weir_proto::bytestream::WriteRequest;

/// Bytes before each gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

/// Bytes of a message in which its data have to begin, or it is buffered.
const HEAD_BYTES: usize = 1 << 10;

/// Number of the field `WriteRequest.data`.
const DATA_FIELD: u32 = 10;

/// A `WriteRequest` without its data.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) resource_name: String,
    pub(super) write_offset: i64,
    pub(super) finish_write: bool,
    pub(super) data_bytes: usize,
}

/// The messages of one request.
pub(super) struct Messages {
    body: Body,
    /// Received bytes that were not read yet.
    unread: Bytes,
    /// Data of the current message, if it was decoded whole.
    decoded: Bytes,
    /// Bytes of the current message's data that are in `unread` or still to come.
    data_left: usize,
}

impl Messages {
    pub(super) fn new(body: Body) -> Self {
        Self {
            body,
            unread: Bytes::new(),
            decoded: Bytes::new(),
            data_left: 0,
        }
    }

    /// Begins the next message, past the data that were not read; none at the end of the request.
    pub(super) async fn next(&mut self) -> Result<Option<Head>, Status> {
        while self.piece().await?.is_some() {}
        if self.unread.is_empty() {
            match self.frame().await? {
                Some(frame) => self.unread = frame,
                None => return Ok(None),
            }
        }
        self.fill(PREFIX_BYTES).await?;
        if self.unread.get_u8() != 0 {
            // The code that gRPC prescribes.
            return Err(Status::internal(
                "message is flagged as compressed, but the call has no grpc-encoding",
            ));
        }
        let len = self.unread.get_u32() as usize;
        let seen = len.min(HEAD_BYTES);
        self.fill(seen).await?;
        let (fields_end, data_start) = find_data(&self.unread[..seen], len).unwrap_or((len, len));
        self.fill(data_start).await?;
        let fields = self.unread.split_to(data_start).slice(..fields_end);
        let message = WriteRequest::decode(fields).map_err(|error| {
            Status::invalid_argument(format!("request cannot be read: {error}"))
        })?;
        self.data_left = len - data_start;
        // Of a field that comes twice the last one counts.
        if fields_end == len {
            // A slice would keep the whole message in memory after its permit is returned.
            self.decoded = match len - message.data.len() > HEAD_BYTES {
                true => Bytes::copy_from_slice(&message.data),
                false => message.data,
            };
        }
        Ok(Some(Head {
            resource_name: message.resource_name,
            write_offset: message.write_offset,
            finish_write: message.finish_write,
            data_bytes: self.data_left + self.decoded.len(),
        }))
    }

    /// The next piece of the current message's data; none at their end.
    pub(super) async fn piece(&mut self) -> Result<Option<Bytes>, Status> {
        if self.data_left == 0 {
            let decoded = std::mem::take(&mut self.decoded);
            return Ok((!decoded.is_empty()).then_some(decoded));
        }
        self.fill(1).await?;
        let len = self.data_left.min(self.unread.len());
        self.data_left -= len;
        Ok(Some(self.unread.split_to(len)))
    }

    /// All data of the current message in one piece.
    pub(super) async fn data(&mut self) -> Result<Bytes, Status> {
        self.fill(self.data_left).await?;
        Ok(self.piece().await?.unwrap_or_default())
    }

    /// Waits until `len` bytes are unread. Copies them if they are in several frames.
    async fn fill(&mut self, len: usize) -> Result<(), Status> {
        let mut joined = BytesMut::new();
        while joined.len() + self.unread.len() < len {
            // A buffer grows with what has come, not with what was announced.
            joined.extend_from_slice(&std::mem::take(&mut self.unread));
            self.unread = self.frame().await?.ok_or_else(|| {
                Status::invalid_argument("upload ended within a message; nothing was stored")
            })?;
        }
        if !joined.is_empty() {
            joined.extend_from_slice(&self.unread);
            self.unread = joined.freeze();
        }
        Ok(())
    }

    /// The next frame that has bytes; none if the client has ended or cancelled the request.
    async fn frame(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            match self.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if data.is_empty() => {}
                    data => return Ok(data.ok()),
                },
                Some(Err(status)) if status.code() != Code::Cancelled => return Err(status),
                Some(Err(_)) | None => return Ok(None),
            }
        }
    }
}

/// Finds data that end a message of `len` bytes, in the first bytes of it. Returns the offsets of
/// their field and of their first byte.
#[expect(clippy::disallowed_methods, reason = "it parses an incomplete message")]
fn find_data(first: &[u8], len: usize) -> Option<(usize, usize)> {
    let mut rest = first;
    loop {
        let field = first.len() - rest.len();
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        if (number, wire_type) == (DATA_FIELD, WireType::LengthDelimited) {
            let data_bytes = decode_varint(&mut rest).ok()?;
            let start = first.len() - rest.len();
            return (data_bytes == (len - start) as u64).then_some((field, start));
        }
        skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
    }
}

#[cfg(test)]
#[path = "messages_tests.rs"]
mod tests;
