//! The capacity of a store: a percentage of its volume, or a number of bytes.

use std::fmt;

use serde::{
    Deserialize, Serialize, Serializer,
    de::{Deserializer, Error, Visitor},
};
use weir_core::types::units::parse_bytes;

/// Maximum percentage of the volume that the store may use. The Raft log and the applied state need
/// space on the volume too.
const PERCENT_MAX: u8 = 95;

const EXPECTED: &str = "a share of the volume such as \"90%\", or a size such as \"500GiB\"";

/// The disk space that a store may use, including blobs and overhead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capacity {
    /// A percentage of the volume's size. The capacity grows with the volume.
    Percent(u8),
    Bytes(u64),
}

impl Capacity {
    /// Returns the capacity in bytes on a volume of `volume_bytes`.
    #[must_use]
    pub fn on(self, volume_bytes: u64) -> u64 {
        match self {
            Self::Percent(percent) => volume_bytes / 100 * u64::from(percent),
            Self::Bytes(bytes) => bytes,
        }
    }

    fn parse(text: &str) -> Result<Self, String> {
        let invalid = || format!("{text:?}: expected {EXPECTED}");
        match text.trim().strip_suffix('%') {
            Some(percent) => match percent.trim().parse() {
                Ok(percent @ 1..=PERCENT_MAX) => Ok(Self::Percent(percent)),
                Ok(_) => Err(format!("{text:?}: expected 1% to {PERCENT_MAX}%")),
                Err(_) => Err(invalid()),
            },
            None => parse_bytes(text)
                .map(Self::Bytes)
                .map_err(|error| format!("{error}, or a share of the volume such as \"90%\"")),
        }
    }
}

impl Default for Capacity {
    fn default() -> Self {
        Self::Percent(90)
    }
}

impl fmt::Display for Capacity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Percent(percent) => write!(f, "{percent}% of the volume"),
            Self::Bytes(bytes) => bytes.fmt(f),
        }
    }
}

impl Serialize for Capacity {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Percent(percent) => to.collect_str(&format_args!("{percent}%")),
            Self::Bytes(bytes) => to.serialize_u64(*bytes),
        }
    }
}

impl<'de> Deserialize<'de> for Capacity {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(CapacityVisitor)
    }
}

struct CapacityVisitor;

impl Visitor<'_> for CapacityVisitor {
    type Value = Capacity;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(EXPECTED)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Capacity, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Capacity, E> {
        Ok(Capacity::Bytes(number))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Capacity, E> {
        Capacity::parse(text).map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_capacity_is_a_share_or_a_size() {
        for (text, expected) in [
            ("90%", Capacity::Percent(90)),
            ("500GiB", Capacity::Bytes(500 << 30)),
            ("80 %", Capacity::Percent(80)),
            ("500 GB", Capacity::Bytes(500_000_000_000)),
            ("7", Capacity::Bytes(7)),
        ] {
            assert_eq!(Capacity::parse(text), Ok(expected));
        }
        for wrong in ["", "%", "0%", "96%", "-1%", "1.5%", "500Gb", "300%"] {
            let error = Capacity::parse(wrong).unwrap_err();
            assert!(error.contains("expected"), "{error}");
        }
        assert_eq!(Capacity::Percent(90).on(u64::MAX), u64::MAX / 100 * 90);
        assert_eq!(Capacity::Bytes(7).on(1 << 40), 7);
    }
}
