//! Protobuf messages, field by field. Decoded at once, a list of empty entries would take fifty
//! times its size in memory.

use bytes::Bytes;
use prost::{
    DecodeError,
    encoding::{DecodeContext, WireType, bytes::merge, decode_key, skip_field},
};
use weir_core::{Digest, Keyspace};
use weir_proto::reapi;

use crate::digest;

/// The numbers and contents of a message's length-delimited fields.
pub(super) fn fields(
    mut message: Bytes,
) -> impl Iterator<Item = Result<(u32, Bytes), DecodeError>> {
    let mut next = move || {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message)?;
            if wire_type == WireType::LengthDelimited {
                let mut content = Bytes::new();
                merge(
                    wire_type,
                    &mut content,
                    &mut message,
                    DecodeContext::default(),
                )?;
                return Ok(Some((number, content)));
            }
            skip_field(wire_type, number, &mut message, DecodeContext::default())?;
        }
        Ok(None)
    };
    std::iter::from_fn(move || next().transpose())
}

/// The blob that a digest field names; none if it is unset or malformed.
pub(super) fn digest(field: Option<&reapi::Digest>, space: Keyspace) -> Option<Digest> {
    Some(digest::parse(field?).ok()?.within(space))
}
