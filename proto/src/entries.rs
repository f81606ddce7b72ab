//! Limits the number of entries in a message before it is decoded.
//!
//! An empty entry of a repeated field takes two bytes on the wire and up to 200 in memory, at any
//! depth. So a message within its size limit could otherwise use up a node's memory.

use std::{collections::HashMap, sync::LazyLock};

use prost::{Message, Name};
use prost_types::{DescriptorProto, FileDescriptorSet, field_descriptor_proto::Label};

use crate::fields::fields;

/// Number of entries that a message of any size may have.
const ENTRIES: usize = 100_000;

/// A message may have more entries if they average at least this many bytes. A digest takes 70.
const ENTRY_BYTES: usize = 32;

/// The depth at which prost stops decoding.
const MAX_DEPTH: u32 = 100;

/// A field that is repeated or holds a message. Other fields cannot grow when they are decoded.
struct Nesting {
    is_repeated: bool,
    type_name: String,
}

/// The nesting fields by their numbers, for each message type by its name with a leading dot.
static TYPES: LazyLock<HashMap<String, Vec<(u32, Nesting)>>> = LazyLock::new(|| {
    let files =
        FileDescriptorSet::decode(crate::DESCRIPTORS).expect("compiled descriptors are valid");
    let mut types = HashMap::new();
    for file in &files.file {
        add_types(
            &mut types,
            &format!(".{}", file.package()),
            &file.message_type,
        );
    }
    types
});

fn add_types(
    types: &mut HashMap<String, Vec<(u32, Nesting)>>,
    scope: &str,
    messages: &[DescriptorProto],
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        add_types(types, &name, &message.nested_type);
        let nestings = message.field.iter().map(|field| {
            let nesting = Nesting {
                is_repeated: field.label() == Label::Repeated,
                type_name: field.type_name().into(),
            };
            (field.number().unsigned_abs(), nesting)
        });
        let nestings =
            nestings.filter(|(_, nesting)| nesting.is_repeated || !nesting.type_name.is_empty());
        types.insert(name, nestings.collect());
    }
}

/// Fails with the reason if an encoded `M` has too many entries in its repeated fields, at all levels
/// together. Malformed bytes are left to the decoder.
pub fn check<M: Name>(message: &[u8]) -> Result<(), String> {
    if message.len() / 2 <= ENTRIES {
        return Ok(());
    }
    let entries = count(message, &format!(".{}", M::full_name()), MAX_DEPTH);
    let bytes = message.len();
    let limit = ENTRIES.max(message.len() / ENTRY_BYTES);
    if entries <= limit {
        Ok(())
    } else {
        Err(format!(
            "{} has {entries} entries in {bytes} bytes, the limit for that size is {limit}",
            M::NAME
        ))
    }
}

fn count(message: &[u8], type_name: &str, depth: u32) -> usize {
    let Some(nestings) = TYPES
        .get(type_name)
        .filter(|fields| !fields.is_empty() && depth > 0)
    else {
        return 0;
    };
    let entries = fields(message).flatten().filter_map(|field| {
        let (_, nesting) = nestings
            .iter()
            .find(|(number, _)| *number == field.number)?;
        let below = field
            .content
            .map_or(0, |content| count(content, &nesting.type_name, depth - 1));
        Some(usize::from(nesting.is_repeated) + below)
    });
    entries.sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reapi::{ActionResult, NodeProperties, NodeProperty, OutputFile};

    #[test]
    fn entries_count_at_every_depth_and_file_contents_do_not() {
        let with_file = |file| ActionResult {
            output_files: vec![file],
            ..ActionResult::default()
        };
        let with_properties = |count| {
            with_file(OutputFile {
                node_properties: Some(NodeProperties {
                    properties: vec![NodeProperty::default(); count],
                    ..NodeProperties::default()
                }),
                ..OutputFile::default()
            })
        };
        let check = |result: &ActionResult| check::<ActionResult>(&result.encode_to_vec());
        assert_eq!(check(&with_properties(ENTRIES - 1)), Ok(()));
        let too_many = with_properties(ENTRIES);
        assert!(check(&too_many).unwrap_err().contains("100001 entries"));
        let as_contents = with_file(OutputFile {
            contents: too_many.encode_to_vec().into(),
            ..OutputFile::default()
        });
        assert_eq!(check(&as_contents), Ok(()));
    }
}
