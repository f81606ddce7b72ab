//! Functions for `#[serde(deserialize_with)]` that accept either a number, in the unit given by the
//! key's name, or a string with a unit.

use std::fmt;

use serde::de::{Deserializer, Error, Visitor};

use super::{ValueError, parse_bytes, parse_duration_ms, parse_rate, parse_seconds};

pub fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Quantity {
        parse: parse_bytes,
        expected: "a number of bytes, or a text such as \"100GiB\"",
    })
}

pub fn rate<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Quantity {
        parse: parse_rate,
        expected: "a number of bytes per second, or a text such as \"50MiB\"",
    })
}

pub fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Quantity {
        parse: |text| parse_seconds(text).map(u64::from),
        expected: "a number of seconds, or a text such as \"2min\"",
    })
}

pub fn milliseconds<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Quantity {
        parse: parse_duration_ms,
        expected: "a number of milliseconds, or a text such as \"1.5s\"",
    })
}

struct Quantity {
    parse: fn(&str) -> Result<u64, ValueError>,
    expected: &'static str,
}

impl Visitor<'_> for Quantity {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<u64, E> {
        let negative = |_| E::custom(format!("{number}: expected {}", self.expected));
        number.try_into().map_err(negative)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        let with_unit = |_| (self.parse)(text).map_err(E::custom);
        text.trim().parse().or_else(with_unit)
    }
}
