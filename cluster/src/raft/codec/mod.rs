//! Codec of Raft's values: their bytes in the journal, in snapshots and between nodes.
//!
//! Each value is a version byte, then a form of our own in
//! [MessagePack](https://msgpack.org), in which structs name their fields:
//!
//! ```text
//! ┌─────────┬──────────────────────────────┐
//! │ version │ MessagePack of `Codec::Form` │
//! └─────────┴──────────────────────────────┘
//! ```
//!
//! So a struct can get a field, and an enum a variant, and what does not use them is still
//! written as before: `docs/formats.md` says how, and [`ClusterVersion`] when.
//!
//! The tempting alternative is openraft's own `serde` derives. They would let
//! a bump of the crate change what is on disk; the forms here change only when
//! we change them.
//!
//! [`ClusterVersion`]: weir_state::ClusterVersion

#[cfg(test)]
mod golden_tests;
mod messages;
mod raft_types;
mod state;

use rmp_serde::decode::Error as ReadError;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use weir_core::Error;

/// First byte of everything that [`encode`] writes. 7: fields have names.
pub(crate) const VERSION: u8 = 7;

/// The deepest nesting that is decoded. Real values have about 15 levels, but a command can contain
/// a command, so damaged bytes could otherwise exhaust the stack.
const MAX_DEPTH: usize = 32;

/// A value with a serialized form of its own, independent of openraft's derives.
pub(crate) trait Codec: Sized {
    /// The form that is written; may borrow from the value, so that encoding copies
    /// nothing.
    type Form<'a>: Serialize
    where
        Self: 'a;
    /// The form that is read back; encodes to the same bytes as [`Codec::Form`].
    type OwnedForm: DeserializeOwned;

    fn form(&self) -> Self::Form<'_>;

    /// Fails if the bytes were well formed but make no such value.
    fn from_form(read: Self::OwnedForm) -> Result<Self, Error>;
}

/// Encodes a value.
#[must_use]
pub(crate) fn encode<T: Codec>(value: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.push(VERSION);
    // Writing to memory cannot fail, and every form is data that MessagePack knows.
    rmp_serde::encode::write_named(&mut out, &value.form()).expect("forms are plain data");
    out
}

/// Decodes a value. The bytes must hold it and nothing more. What a newer version wrote is
/// [`Error::Unsupported`], not damage.
pub(crate) fn decode<T: Codec>(bytes: &[u8]) -> Result<T, Error> {
    let (version, body) = bytes
        .split_first()
        .ok_or_else(|| Error::Invalid("a Raft value is empty".into()))?;
    if *version != VERSION {
        return Err(Error::Unsupported(format!(
            "a Raft value has version {version}, this node reads {VERSION}"
        )));
    }
    let mut reader = rmp_serde::Deserializer::new(body);
    reader.set_max_depth(MAX_DEPTH);
    let read = T::OwnedForm::deserialize(&mut reader).map_err(|error| match error {
        // A command, a field or a keyspace of a newer version.
        ReadError::Syntax(what) | ReadError::Uncategorized(what) => Error::Unsupported(format!(
            "a Raft value holds something that this version of weir does not know: {what}"
        )),
        error => Error::Invalid(format!("a Raft value does not decode: {error}")),
    })?;
    let rest = reader.into_inner();
    if !rest.is_empty() {
        return Err(Error::Invalid(format!(
            "a Raft value is followed by {} bytes too many",
            rest.len()
        )));
    }
    T::from_form(read)
}

impl<T: Codec> Codec for Option<T> {
    type Form<'a>
        = Option<T::Form<'a>>
    where
        T: 'a;
    type OwnedForm = Option<T::OwnedForm>;

    fn form(&self) -> Self::Form<'_> {
        // Rust 1.90 rejects `T::form` here and below.
        self.as_ref().map(|value| value.form())
    }

    fn from_form(read: Self::OwnedForm) -> Result<Self, Error> {
        read.map(T::from_form).transpose()
    }
}

impl<T: Codec> Codec for Vec<T> {
    type Form<'a>
        = Vec<T::Form<'a>>
    where
        T: 'a;
    type OwnedForm = Vec<T::OwnedForm>;

    fn form(&self) -> Self::Form<'_> {
        self.iter().map(|value| value.form()).collect()
    }

    fn from_form(read: Self::OwnedForm) -> Result<Self, Error> {
        read.into_iter().map(T::from_form).collect()
    }
}
