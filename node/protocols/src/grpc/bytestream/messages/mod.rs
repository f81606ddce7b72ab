//! Reader of the messages of ByteStream.Write, which passes their data on as they arrive.
//!
//! The generated codec would copy each message into a buffer of its own, and wait for its end. Here
//! the data are slices of the HTTP/2 frames in which they came. That needs `data` to be the last
//! field, as protobuf libraries write it. Any other message is buffered and decoded whole.
//!
//! The length of a message is checked before it gets here (`grpc::Admission`).

use std::sync::Arc;

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use prost::{
    Message,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use tonic::{Code, Status, body::Body};
use weir_cache::grpc_status::from_error;
use weir_listener::listen::admission::{COPIES, Limits, calls::Call, memory_budget::MemoryPermit};
use weir_proto::bytestream::WriteRequest;

/// Bytes before each gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

/// A message's data must begin within this many bytes to be streamed. Otherwise the whole message
/// is buffered.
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

/// Reader of the messages of one Write request.
pub(super) struct Messages {
    body: Body,
    limits: Arc<Limits>,
    call: Option<Arc<Call>>,
    /// Bytes that were received but not yet consumed.
    unread: Bytes,
    /// Data of the current message, if it was decoded whole.
    decoded: Bytes,
    /// Number of data bytes of the current message that are in `unread` or have not arrived yet.
    data_left: usize,
}

impl Messages {
    pub(super) fn new(body: Body, limits: Arc<Limits>, call: Option<Arc<Call>>) -> Self {
        Self {
            body,
            limits,
            call,
            unread: Bytes::new(),
            decoded: Bytes::new(),
            data_left: 0,
        }
    }

    /// Skips any unread data and returns the head of the next message, or `None` at the end of the
    /// request.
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
            // gRPC prescribes INTERNAL for this case.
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
        // If a field occurs twice, its last occurrence counts.
        if fields_end == len {
            // A slice would keep the whole message in memory after its permit is returned.
            self.decoded = if len - message.data.len() > HEAD_BYTES {
                Bytes::copy_from_slice(&message.data)
            } else {
                message.data
            };
        }
        Ok(Some(Head {
            resource_name: message.resource_name,
            write_offset: message.write_offset,
            finish_write: message.finish_write,
            data_bytes: self.data_left + self.decoded.len(),
        }))
    }

    /// Returns the next piece of the current message's data, or `None` at the end of the data.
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

    /// Returns all data of the current message as one buffer, with a permit for the memory needed
    /// to store it.
    pub(super) async fn data(&mut self) -> Result<(Bytes, MemoryPermit), Status> {
        let len = self.data_left + self.decoded.len();
        let first = self.piece().await?.unwrap_or_default();
        if first.len() == len
            && let Some(permit) = self
                .limits
                .requests
                .share(self.call.as_ref())
                .try_acquire(len as u64 * COPIES)
        {
            return Ok((first, permit));
        }
        let (data, permit) = Box::pin(self.gather(first, len)).await?;
        self.data_left = 0;
        Ok((data, permit))
    }

    /// Waits until `unread` holds `len` bytes. Copies them if they span several frames.
    async fn fill(&mut self, len: usize) -> Result<(), Status> {
        while self.unread.is_empty() && len > 0 {
            self.unread = self.frame_within_message().await?;
        }
        if self.unread.len() < len {
            let first = std::mem::take(&mut self.unread);
            let (filled, _memory) = Box::pin(self.gather(first, len)).await?;
            self.unread = [filled, std::mem::take(&mut self.unread)].concat().into();
        }
        Ok(())
    }

    /// Receives data until it has `len` bytes, starting with `first`, and waits for a permit for
    /// the memory to process them.
    async fn gather(&mut self, first: Bytes, len: usize) -> Result<(Bytes, MemoryPermit), Status> {
        let mut backlog = self.limits.backlog(self.call.as_ref());
        let working_bytes = len as u64 * COPIES;
        backlog.push(first, working_bytes).await?;
        while let rest @ 1.. = len - backlog.len() as usize {
            if self.unread.is_empty() {
                self.unread = self.frame_within_message().await?;
            }
            backlog
                .push(
                    self.unread.split_to(rest.min(self.unread.len())),
                    working_bytes,
                )
                .await?;
        }
        let permit = backlog.admit(working_bytes).await?;
        Ok((
            backlog
                .into_bytes()
                .await
                .map_err(|error| from_error(&error))?,
            permit,
        ))
    }

    async fn frame_within_message(&mut self) -> Result<Bytes, Status> {
        let cut_short =
            || Status::invalid_argument("upload ended within a message; nothing was stored");
        self.frame().await?.ok_or_else(cut_short)
    }

    /// Returns the next non-empty frame, or `None` if the client has ended or cancelled the
    /// request.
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

/// Searches the first bytes of a message of `len` bytes for a `data` field that extends to the end
/// of the message. Returns the offset of that field and the offset of its first data byte.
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
mod tests;
