//! Reads Protobuf messages field by field, without allocating.
//!
//! Fully decoding a message has two drawbacks: a list of empty entries takes about sixty times its
//! encoded size in memory, and re-encoding loses fields that only newer clients know.

use prost::{
    DecodeError,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};

/// A field at the top level of a message.
#[derive(Clone, Copy, Debug)]
pub struct Field<'a> {
    pub number: u32,
    /// The field's encoded bytes, including its key.
    pub encoded: &'a [u8],
    /// The content of a string, bytes or message field, or `None` for other types.
    pub content: Option<&'a [u8]>,
}

/// Iterates over the top-level fields of an encoded message. The iteration ends after an error.
#[inline]
pub fn fields(mut message: &[u8]) -> impl Iterator<Item = Result<Field<'_>, DecodeError>> {
    std::iter::from_fn(move || {
        let field = (!message.is_empty()).then(|| first(message))?;
        message = field
            .as_ref()
            .map_or(&[], |field| &message[field.encoded.len()..]);
        Some(field)
    })
}

#[inline]
fn first(message: &[u8]) -> Result<Field<'_>, DecodeError> {
    let mut rest = message;
    let (number, wire_type) = decode_key(&mut rest)?;
    let mut value = rest;
    skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
    let content = match wire_type {
        WireType::LengthDelimited => {
            let len = decode_varint(&mut value)?;
            Some(&value[..len as usize])
        }
        _ => None,
    };
    Ok(Field {
        number,
        encoded: &message[..message.len() - rest.len()],
        content,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_every_type_are_split_until_the_first_error() {
        // A varint, a group, a two-byte field, and a five-byte field that is truncated after one
        // byte.
        let message = [0x08, 7, 0x7b, 0x7c, 0x12, 2, 8, 9, 0x1a, 5, 0];
        let split = fields(&message).map(|result| {
            result
                .ok()
                .map(|field| (field.number, field.encoded.len(), field.content))
        });
        let expected = [
            Some((1, 2, None)),
            Some((15, 2, None)),
            Some((2, 4, Some(&[8, 9][..]))),
            None,
        ];
        assert_eq!(split.collect::<Vec<_>>(), expected);
    }
}
