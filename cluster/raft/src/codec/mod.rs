//! Encoding of Raft values in the journal, in snapshots and between nodes.
//!
//! Each value is a version byte followed by Weir's own serialized form of the value, in
//! [MessagePack](https://msgpack.org) with named struct fields:
//!
//! ```text
//! ┌─────────┬──────────────────────────────┐
//! │ version │ MessagePack of `Codec::Form` │
//! └─────────┴──────────────────────────────┘
//! ```
//!
//! A struct can therefore gain a field, and an enum a variant, without changing the encoding of
//! values that do not use it. `docs/formats.md` explains how, and [`ClusterVersion`] decides when.
//!
//! The tempting alternative is to use openraft's own `serde` derives. But then an upgrade of that
//! crate could change the on-disk format, whereas the forms here only change when we edit them.
//!
//! [`ClusterVersion`]: weir_metadata::ClusterVersion

#[cfg(test)]
mod golden_tests;
mod messages;
mod raft_types;
mod state;

use rmp_serde::decode::Error as ReadError;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use weir_core::Error;

/// Format version: the first byte of everything that [`encode`] writes. Version 7 introduced named
/// fields.
pub(crate) const VERSION: u8 = 7;

/// Maximum nesting depth when decoding. Real values have about 15 levels, but a command can contain
/// another command, so corrupt bytes could otherwise overflow the stack.
const MAX_DEPTH: usize = 32;

/// A value with its own serialized form, independent of openraft's derives.
pub(crate) trait Codec: Sized {
    /// The form used for encoding. It may borrow from the value, so that encoding needs no copy.
    type Form<'a>: Serialize
    where
        Self: 'a;
    /// The form used for decoding. It has the same encoding as [`Codec::Form`].
    type OwnedForm: DeserializeOwned;

    fn form(&self) -> Self::Form<'_>;

    /// Converts a decoded form into the value. Fails if the form does not describe a valid value.
    fn from_form(read: Self::OwnedForm) -> Result<Self, Error>;
}

/// Encodes a value as the version byte followed by its MessagePack form.
#[must_use]
pub(crate) fn encode<T: Codec>(value: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.push(VERSION);
    // Writing to memory cannot fail, and MessagePack can represent every form.
    rmp_serde::encode::write_named(&mut out, &value.form()).expect("forms are plain data");
    out
}

/// Decodes a value, and rejects trailing bytes. Data written by a newer version is reported as
/// [`Error::Unsupported`], not as corruption.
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
        // The value contains a command, field or keyspace from a newer version.
        ReadError::Syntax(what) | ReadError::Uncategorized(what) => Error::Unsupported(format!(
            "a Raft value holds something that this version of weir does not know: {what}"
        )),
        error => Error::Invalid(format!("a Raft value does not decode: {error}")),
    })?;
    let rest = reader.into_inner();
    if !rest.is_empty() {
        return Err(Error::Invalid(format!(
            "a Raft value has {} trailing bytes",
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
        self.as_ref().map(T::form)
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
        self.iter().map(T::form).collect()
    }

    fn from_form(read: Self::OwnedForm) -> Result<Self, Error> {
        read.into_iter().map(T::from_form).collect()
    }
}
