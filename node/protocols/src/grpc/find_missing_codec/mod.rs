//! Fast Protobuf codec for FindMissingBlobs.
//!
//! The generated types create a `String` for each hash, which costs an allocation, a UTF-8 check
//! and a second parsing pass for each of millions of digests. This codec decodes directly from the
//! receive buffer into a [`Digest`], and encodes directly from a [`Digest`] into the send buffer.
//! The wire format is unchanged.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};
use weir_core::{Digest, types::digest::hash_of_hex};
use weir_proto::codec::small_buffers;
use weir_reapi::digest;

/// A decoded FindMissingBlobsRequest.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FindMissingRequest {
    pub instance: String,
    pub digests: Vec<Digest>,
    pub function: i32,
}

/// A FindMissingBlobsResponse to encode: the missing digests.
#[derive(Debug)]
pub(crate) struct FindMissingResponse(pub(crate) Vec<Digest>);

impl FindMissingResponse {
    /// Returns an upper bound of the encoded size.
    pub(crate) fn bytes(&self) -> u64 {
        (self.0.len() * ENTRY_BYTES) as u64
    }
}

/// Server-side codec of FindMissingBlobs.
#[derive(Clone, Copy, Default)]
pub(crate) struct FindMissingCodec;

impl Codec for FindMissingCodec {
    type Encode = FindMissingResponse;
    type Decode = FindMissingRequest;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Decoder for FindMissingCodec {
    type Item = FindMissingRequest;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<FindMissingRequest>, Status> {
        let message = source.copy_to_bytes(source.remaining());
        FindMissingRequest::decode(&message).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

impl Encoder for FindMissingCodec {
    type Item = FindMissingResponse;
    type Error = Status;

    fn encode(
        &mut self,
        item: FindMissingResponse,
        target: &mut EncodeBuf<'_>,
    ) -> Result<(), Status> {
        target.reserve(item.bytes() as usize);
        for digest in &item.0 {
            put_entry(digest, target);
        }
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

/// Maximum encoded size of a digest in a repeated field: 2 bytes for tag and length, 66 for the
/// hash, and 11 for the size.
const ENTRY_BYTES: usize = 2 + 66 + 11;

const LENGTH_DELIMITED: u64 = 2;
const VARINT: u64 = 0;

const fn key(field: u64, wire_type: u64) -> u64 {
    field << 3 | wire_type
}

impl FindMissingRequest {
    pub fn decode(message: &Bytes) -> Result<Self, Status> {
        let mut rest = &message[..];
        let mut request = Self {
            // A digest with a size takes at least 70 bytes.
            digests: Vec::with_capacity(rest.len() / 70),
            ..Self::default()
        };
        while !rest.is_empty() {
            let key = varint(&mut rest)?;
            match (key >> 3, key & 7) {
                (2, LENGTH_DELIMITED) => {
                    request.digests.push(digest(slice(&mut rest)?)?);
                }
                (1, LENGTH_DELIMITED) => {
                    request.instance = text(slice(&mut rest)?)?.into();
                }
                (3, VARINT) => request.function = varint(&mut rest)? as i32,
                _ => skip(key, &mut rest)?,
            }
        }
        Ok(request)
    }
}

fn digest(message: &[u8]) -> Result<Digest, Status> {
    // The usual encoding: hash, then size if it is not 0.
    if let Some((&[0x0a, 0x40], rest)) = message.split_first_chunk::<2>()
        && let Some((hex, rest)) = rest.split_first_chunk::<64>()
        && let Some(hash) = hash_of_hex(hex)
        && let Some((0x10, mut rest)) = rest.split_first().map(|(key, rest)| (*key, rest))
        && let Ok(size) = decode_varint(&mut rest)
        && rest.is_empty()
        && size > 0
        && size <= i64::MAX as u64
    {
        return Ok(Digest {
            hash,
            size,
            ..Digest::EMPTY
        });
    }
    slow_digest(message)
}

/// Parses a digest in any encoding that Protobuf allows, with all errors.
fn slow_digest(message: &[u8]) -> Result<Digest, Status> {
    let mut rest = message;
    let mut wire = weir_proto::reapi::Digest::default();
    while !rest.is_empty() {
        let key = varint(&mut rest)?;
        match (key >> 3, key & 7) {
            (1, LENGTH_DELIMITED) => wire.hash = text(slice(&mut rest)?)?.into(),
            (2, VARINT) => wire.size_bytes = varint(&mut rest)? as i64,
            _ => skip(key, &mut rest)?,
        }
    }
    Ok(digest::parse(&wire)?)
}

fn put_entry(digest: &Digest, target: &mut impl BufMut) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let size_bytes = match digest.size {
        0 => 0,
        size => 1 + encoded_len_varint(size),
    };
    let mut head = [0; 4 + 64];
    head[0] = key(2, LENGTH_DELIMITED) as u8;
    head[1] = (66 + size_bytes) as u8;
    head[2] = key(1, LENGTH_DELIMITED) as u8;
    head[3] = 64;
    let (pairs, _) = head[4..].as_chunks_mut::<2>();
    for (pair, byte) in pairs.iter_mut().zip(digest.hash) {
        *pair = [
            DIGITS[usize::from(byte >> 4)],
            DIGITS[usize::from(byte & 15)],
        ];
    }
    target.put_slice(&head);
    if digest.size > 0 {
        target.put_u8(key(2, VARINT) as u8);
        encode_varint(digest.size, target);
    }
}

fn malformed(what: &str) -> Status {
    Status::invalid_argument(format!("FindMissingBlobsRequest cannot be read: {what}"))
}

fn varint(rest: &mut &[u8]) -> Result<u64, Status> {
    decode_varint(rest).map_err(|_| malformed("a number is malformed"))
}

fn slice<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Status> {
    let length = varint(rest)?;
    let (slice, tail) = usize::try_from(length)
        .ok()
        .and_then(|length| rest.split_at_checked(length))
        .ok_or_else(|| malformed("a field is truncated"))?;
    *rest = tail;
    Ok(slice)
}

fn text(bytes: &[u8]) -> Result<&str, Status> {
    str::from_utf8(bytes).map_err(|_| malformed("a string is not UTF-8"))
}

/// Skips an unknown field.
fn skip(key: u64, rest: &mut &[u8]) -> Result<(), Status> {
    let fixed = match key & 7 {
        VARINT => return varint(rest).map(drop),
        LENGTH_DELIMITED => return slice(rest).map(drop),
        1 => 8,
        5 => 4,
        _ => return Err(malformed("a field has an unknown wire type")),
    };
    *rest = rest
        .split_at_checked(fixed)
        .ok_or_else(|| malformed("a field is truncated"))?
        .1;
    Ok(())
}

#[cfg(test)]
mod tests;
