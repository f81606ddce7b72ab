//! Flattens the YAML files in which BuildStream records how an artifact was built into maps from
//! path to value.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser};

/// Maximum size of a file that is read.
pub const MAX_BYTES: u64 = 1 << 20;
const MAX_DEPTH: usize = 32;
/// Maximum total size of all paths and values after flattening. Each path repeats the names of its
/// parents.
const MAX_FLAT_BYTES: usize = 4 << 20;

/// Values by their path, such as `environment.PATH` or `split-rules.devel.0`.
pub type Values = BTreeMap<String, String>;

/// A YAML collection that is being parsed, with the key or index of its next value.
enum Level {
    /// A mapping with the key of its next value, or `None` if a key comes next.
    Mapping(Option<String>),
    Sequence(usize),
}

/// Flattens a YAML document into values by path. Aliases are not expanded, because that could take
/// unbounded memory.
pub fn flatten(text: &str) -> Result<Values, String> {
    let mut values = Values::new();
    let mut levels = Vec::new();
    let mut bytes = 0;
    for event in Parser::new_from_str(text) {
        let value = match event.map_err(|error| error.to_string())?.0 {
            Event::MappingStart(..) | Event::SequenceStart(..) if levels.len() == MAX_DEPTH => {
                return Err(format!("it has more than {MAX_DEPTH} levels"));
            }
            Event::MappingStart(..) => {
                levels.push(Level::Mapping(None));
                continue;
            }
            Event::SequenceStart(..) => {
                levels.push(Level::Sequence(0));
                continue;
            }
            Event::MappingEnd | Event::SequenceEnd => levels.pop().and(None),
            Event::Scalar(text, ..) => Some(text.into_owned()),
            Event::Alias(_) => Some("(an alias)".to_owned()),
            _ => continue,
        };
        if let Some(Level::Mapping(key @ None)) = levels.last_mut() {
            *key = Some(value.unwrap_or_default());
            continue;
        }
        if let Some(value) = value {
            let path = path(&levels);
            bytes += path.len() + value.len() + size_of::<(String, String)>();
            if bytes > MAX_FLAT_BYTES {
                return Err("it has too many values".into());
            }
            values.insert(path, value);
        }
        match levels.last_mut() {
            Some(Level::Mapping(key)) => *key = None,
            Some(Level::Sequence(index)) => *index += 1,
            None => {}
        }
    }
    Ok(values)
}

fn path(levels: &[Level]) -> String {
    let names = levels.iter().map(|level| match level {
        Level::Mapping(key) => key.clone().unwrap_or_default(),
        Level::Sequence(index) => index.to_string(),
    });
    names.collect::<Vec<_>>().join(".")
}
