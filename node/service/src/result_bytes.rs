//! Action results as bytes, which are kept and returned as clients send them.
//!
//! Decoded and encoded again a result would lose the fields of newer clients. So what is added
//! to an answer is added to the bytes: the last value of a field counts, and fields of a message
//! may come in any order.

use std::collections::HashMap;

use bytes::{Buf, Bytes, BytesMut};
use prost::{
    DecodeError,
    encoding::{self, WireType, decode_key, decode_varint},
};

/// Numbers of fields in an ActionResult.
const OUTPUT_FILES: u32 = 2;
pub(super) const STDOUT_RAW: u32 = 5;
pub(super) const STDERR_RAW: u32 = 7;
const EXECUTION_METADATA: u32 = 9;

/// Numbers of fields in an OutputFile.
const PATH: u32 = 1;
const CONTENTS: u32 = 5;

/// A field of an encoded message.
struct Field {
    number: u32,
    /// With its key.
    whole: Bytes,
    /// Value of a string, a message or of bytes; else empty.
    value: Bytes,
}

/// Splits an encoded message into its fields.
fn fields(message: &Bytes) -> Result<Vec<Field>, DecodeError> {
    let mut fields = Vec::new();
    each_field(message, |field| fields.push(field))?;
    Ok(fields)
}

/// Visits the fields of an encoded message, and keeps none.
fn each_field(message: &Bytes, mut visit: impl FnMut(Field)) -> Result<(), DecodeError> {
    let mut rest = message.clone();
    while rest.has_remaining() {
        let begin = message.len() - rest.len();
        let (number, wire_type) = decode_key(&mut rest)?;
        let mut value = Bytes::new();
        match wire_type {
            WireType::LengthDelimited => {
                let len = usize::try_from(decode_varint(&mut rest)?).unwrap_or(usize::MAX);
                if len > rest.len() {
                    return Err(cut_short());
                }
                value = rest.split_to(len);
            }
            other => encoding::skip_field(other, number, &mut rest, Default::default())?,
        }
        visit(Field {
            number,
            whole: message.slice(begin..message.len() - rest.len()),
            value,
        });
    }
    Ok(())
}

/// Number of fields in an encoded message, up to the first malformed one.
pub(super) fn count_fields(message: &Bytes) -> usize {
    let mut count = 0;
    // Whoever decodes the message reports the error.
    let _ = each_field(message, |_| count += 1);
    count
}

fn cut_short() -> DecodeError {
    // The same error as that of any message which ends too early.
    let early = decode_varint(&mut Bytes::new());
    early
        .err()
        .unwrap_or_else(|| unreachable!("nothing is no number"))
}

/// Adds the metadata of the execution, empty, where a result has none: Buck2 insists on it.
pub(super) fn with_metadata(result: Bytes) -> Result<Bytes, DecodeError> {
    let mut has_metadata = false;
    each_field(&result, |field| {
        has_metadata |= field.number == EXECUTION_METADATA;
    })?;
    if has_metadata {
        return Ok(result);
    }
    Ok(with_bytes(&result, EXECUTION_METADATA, &Bytes::new()))
}

/// Adds a field of bytes.
pub(super) fn with_bytes(message: &Bytes, number: u32, value: &Bytes) -> Bytes {
    let mut out = BytesMut::from(&message[..]);
    encoding::bytes::encode(number, value, &mut out);
    out.freeze()
}

/// Adds the contents of output files, by their paths.
pub(super) fn with_contents(
    result: &Bytes,
    contents: &HashMap<String, Bytes>,
) -> Result<Bytes, DecodeError> {
    let mut out = BytesMut::with_capacity(result.len());
    for field in fields(result)? {
        let contents = match field.number {
            OUTPUT_FILES => {
                let of_file = fields(&field.value)?;
                let path = of_file.iter().rfind(|part| part.number == PATH);
                let path = path.and_then(|path| str::from_utf8(&path.value).ok());
                path.and_then(|path| contents.get(path))
            }
            _ => None,
        };
        match contents {
            None => out.extend_from_slice(&field.whole),
            Some(contents) => {
                let file = with_bytes(&field.value, CONTENTS, contents);
                encoding::bytes::encode(field.number, &file, &mut out);
            }
        }
    }
    Ok(out.freeze())
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use weir_proto::reapi::{ActionResult, ExecutedActionMetadata, OutputFile};

    use super::*;

    /// A field that this version does not know.
    const UNKNOWN: u32 = 99;

    fn result() -> (ActionResult, Bytes) {
        let file = |path: &str| OutputFile {
            path: path.into(),
            is_executable: path == "b",
            ..OutputFile::default()
        };
        let result = ActionResult {
            output_files: vec![file("a"), file("b")],
            exit_code: -1,
            ..ActionResult::default()
        };
        let bytes = Bytes::from(result.encode_to_vec());
        (
            result,
            with_bytes(&bytes, UNKNOWN, &Bytes::from_static(b"new")),
        )
    }

    #[test]
    fn what_is_added_leaves_everything_else_as_it_was() {
        let (mut expected, bytes) = result();
        let contents = HashMap::from([("b".to_owned(), Bytes::from_static(b"text"))]);
        let filled = with_contents(&bytes, &contents).unwrap();
        let filled = with_bytes(&filled, STDOUT_RAW, &Bytes::from_static(b"out"));
        let filled = with_metadata(filled).unwrap();
        assert_eq!(with_metadata(filled.clone()).unwrap(), filled);
        expected.output_files[1].contents = Bytes::from_static(b"text");
        expected.stdout_raw = Bytes::from_static(b"out");
        expected.execution_metadata = Some(ExecutedActionMetadata::default());
        assert_eq!(ActionResult::decode(filled.clone()).unwrap(), expected);
        let unknown = fields(&filled).unwrap();
        let unknown = unknown.iter().find(|field| field.number == UNKNOWN);
        assert_eq!(unknown.unwrap().value, Bytes::from_static(b"new"));
    }

    #[test]
    fn no_bytes_stop_it() {
        let (_, bytes) = result();
        for end in 0..bytes.len() {
            let cut = bytes.slice(..end);
            let whole = ActionResult::decode(cut.clone()).is_ok();
            assert_eq!(with_metadata(cut).is_ok(), whole, "{end}");
        }
    }
}
