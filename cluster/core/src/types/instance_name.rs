//! Instance names of the Remote Execution API, and checks of the names that operators write in
//! rules and settings.

/// Maximum length of an instance name in bytes. The name is part of every ref key, so it costs
/// memory and log space on every node.
pub const INSTANCE_BYTES: usize = 256;

/// Reserved words, which may not be a segment of an instance name: they mark the end
/// of the instance name in a resource name.
pub const RESERVED: [&str; 7] = [
    "blobs",
    "uploads",
    "actions",
    "actionResults",
    "operations",
    "capabilities",
    "compressed-blobs",
];

/// A validated instance name, which is either empty or consists of segments joined by slashes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct InstanceScope(String);

/// The reason why an instance name is invalid. The message does not repeat the name, which may be
/// huge or contain terminal escape sequences.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InstanceError {
    #[error("instance name is longer than {INSTANCE_BYTES} bytes")]
    TooLong,
    #[error("instance name has a control character")]
    Unprintable,
    #[error("instance name has an empty segment")]
    EmptySegment,
    #[error("instance name has a . or .. segment")]
    Dots,
    #[error("instance name has the reserved segment {0:?}")]
    Reserved(&'static str),
    #[error("instance name has a backslash")]
    Backslash,
}

impl InstanceScope {
    pub fn new(name: impl Into<String>) -> Result<Self, InstanceError> {
        let name = name.into();
        check(&name)?;
        Ok(Self(name))
    }

    pub fn name(&self) -> &str {
        &self.0
    }
}

fn check(name: &str) -> Result<(), InstanceError> {
    if name.is_empty() {
        return Ok(());
    }
    if name.len() > INSTANCE_BYTES {
        return Err(InstanceError::TooLong);
    }
    if name.chars().any(is_unprintable) {
        return Err(InstanceError::Unprintable);
    }
    name.split('/').try_for_each(|segment| {
        if let Some(word) = RESERVED.iter().find(|word| **word == segment) {
            return Err(InstanceError::Reserved(word));
        }
        match segment {
            "" => Err(InstanceError::EmptySegment),
            "." | ".." => Err(InstanceError::Dots),
            _ if segment.contains('\\') => Err(InstanceError::Backslash),
            _ => Ok(()),
        }
    })
}

/// Returns `true` for control characters, and for invisible characters that change how the
/// surrounding text is displayed.
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character,
            '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// Returns the reason why a name in a rule can match nothing, if it has a character that its author
/// cannot see. Such characters come along when a name is copied from a web page or a chat.
#[must_use]
pub fn invisible_character(name: &str) -> Option<&'static str> {
    let is_invisible = |character: char| {
        is_unprintable(character)
            || character == '\u{ad}'
            || (character.is_whitespace() && character != ' ')
    };
    if name.contains(is_invisible) {
        Some("it has an invisible character")
    } else if name.split('/').any(|part| part.trim() != part) {
        Some("it has a leading or trailing space")
    } else {
        None
    }
}

/// Returns the reason why no client can send this instance name, if there is one.
#[must_use]
pub fn impossible_instance(name: &str) -> Option<String> {
    let invisible = invisible_character(name).map(str::to_owned);
    invisible.or_else(|| Some(format!("the {}", check(name).err()?)))
}

/// Returns advice if `name` is an instance name that no client would send, and that would therefore
/// never match.
#[must_use]
pub fn unlikely_instance(name: &str) -> Option<&'static str> {
    let is_odd = |part: &str| {
        matches!(part, "" | "." | "..") || part.trim() != part || part.contains(char::is_control)
    };
    if name.contains([',', ';', '|']) {
        Some("A rule has one instance: write a rule for each")
    } else if name.contains('\\') || (!name.is_empty() && name.split('/').any(is_odd)) {
        Some("Write it as clients do, such as \"team/project\"")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_names_are_printable_segments() {
        for name in [
            "",
            "main",
            "a/b/c",
            "Ünïcode",
            "with space",
            "a.b",
            "...",
            "x%2fy",
        ] {
            assert_eq!(check(name), Ok(()), "{name:?}");
        }
        for name in [
            "/",
            "a/",
            "/a",
            "a//b",
            ".",
            "..",
            "a/../b",
            "a/./b",
            "blobs",
            "a/uploads",
            "x\0",
            "x\n",
            "\u{202e}txt",
            "a\\b",
            "compressed-blobs/zstd",
            "operations",
        ] {
            assert!(check(name).is_err(), "{name:?}");
        }
        assert!(check(&"a".repeat(INSTANCE_BYTES + 1)).is_err());
    }
}
