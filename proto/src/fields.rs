//! Protobuf messages field by field, without allocation.
//!
//! Decoded at once, a list of empty entries takes some sixty times its size in memory, and a
//! message that is encoded again loses the fields of newer clients.

use prost::{
    DecodeError,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};

/// A field at the top level of a message.
#[derive(Clone, Copy, Debug)]
pub struct Field<'a> {
    pub number: u32,
    /// The field as it is encoded, with its key.
    pub encoded: &'a [u8],
    /// The content of a string, bytes or a message; none for other types.
    pub content: Option<&'a [u8]>,
}

/// The fields of a message. An error is the last item.
#[inline]
pub fn fields(mut message: &[u8]) -> impl Iterator<Item = Result<Field<'_>, DecodeError>> {
    std::iter::from_fn(move || {
        let field = (!message.is_empty()).then(|| first(message))?;
        message = field
            .as_ref()
            .map_or(&[], |it| &message[it.encoded.len()..]);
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
        // A number, a group, two bytes, and five bytes of which one is there.
        let message = [0x08, 7, 0x7b, 0x7c, 0x12, 2, 8, 9, 0x1a, 5, 0];
        let split =
            fields(&message).map(|it| it.ok().map(|it| (it.number, it.encoded.len(), it.content)));
        let expected = [
            Some((1, 2, None)),
            Some((15, 2, None)),
            Some((2, 4, Some(&[8, 9][..]))),
            None,
        ];
        assert_eq!(split.collect::<Vec<_>>(), expected);
    }
}
