//! Edits encoded action results, which are stored and returned exactly as clients sent them.
//!
//! Decoding and re-encoding a result would lose fields that only newer clients know. So additions
//! to a response are made directly on the bytes. This works because in Protobuf the last value of a
//! field counts, and fields may come in any order.

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use prost::{DecodeError, encoding};
use weir_proto::fields::fields;

/// Protobuf field numbers in an ActionResult.
const OUTPUT_FILES: u32 = 2;
pub(super) const STDOUT_RAW: u32 = 5;
pub(super) const STDERR_RAW: u32 = 7;
const EXECUTION_METADATA: u32 = 9;

/// Protobuf field numbers in an OutputFile.
const PATH: u32 = 1;
const CONTENTS: u32 = 5;

/// Adds empty execution metadata to a result that has none, because Buck2 requires the field.
pub(super) fn with_metadata(result: Bytes) -> Result<Bytes, DecodeError> {
    let mut has_metadata = false;
    for field in fields(&result) {
        has_metadata |= field?.number == EXECUTION_METADATA;
    }
    if has_metadata {
        return Ok(result);
    }
    Ok(with_bytes(&result, EXECUTION_METADATA, &Bytes::new()))
}

/// Appends a `bytes` field to an encoded message.
pub(super) fn with_bytes(message: &[u8], number: u32, value: &Bytes) -> Bytes {
    let mut out = BytesMut::from(message);
    encoding::bytes::encode(number, value, &mut out);
    out.freeze()
}

/// Inlines the contents of output files, which are given by path.
pub(super) fn with_contents(
    result: &Bytes,
    contents: &HashMap<String, Bytes>,
) -> Result<Bytes, DecodeError> {
    let mut out = BytesMut::with_capacity(result.len());
    for field in fields(result) {
        let field = field?;
        let file = field.content.filter(|_| field.number == OUTPUT_FILES);
        let path = file.map(path_of).transpose()?.flatten();
        match file.zip(path.and_then(|path| contents.get(path))) {
            None => out.extend_from_slice(field.encoded),
            Some((file, contents)) => {
                let file = with_bytes(file, CONTENTS, contents);
                encoding::bytes::encode(field.number, &file, &mut out);
            }
        }
    }
    Ok(out.freeze())
}

fn path_of(file: &[u8]) -> Result<Option<&str>, DecodeError> {
    let mut path = None;
    for field in fields(file) {
        let field = field?;
        path = field.content.filter(|_| field.number == PATH).or(path);
    }
    Ok(path.and_then(|path| str::from_utf8(path).ok()))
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
        let unknown = fields(&filled).map(Result::unwrap).collect::<Vec<_>>();
        let unknown = unknown.iter().find(|field| field.number == UNKNOWN);
        assert_eq!(unknown.unwrap().content, Some(&b"new"[..]));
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
