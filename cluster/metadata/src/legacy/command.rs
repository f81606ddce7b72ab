//! The commands that newer ones have superseded, and their encoding.
//!
//! The log's checksum covers encoded entries, so a superseded command has to keep the bytes that it
//! had as a variant of [`Command`]. The two enums therefore share one set of variant names.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{
        DeserializeSeed, EnumAccess, IntoDeserializer, VariantAccess, Visitor,
        value::EnumAccessDeserializer,
    },
};
use strum::VariantNames;

use crate::{Command, Pin, RefKey, RefValue, ResultFilter};

/// A command that only earlier releases propose.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, VariantNames)]
#[serde(deny_unknown_fields)]
pub enum Superseded {
    /// Sets all keys to one value, except for refs that are pinned at the value's push time.
    SetRefs { keys: Vec<RefKey>, value: RefValue },
    /// Like `SetRefs`, but leaves the refs that are pinned at the Unix time `now`.
    PushRefs {
        keys: Vec<RefKey>,
        value: RefValue,
        now: u64,
    },
    /// Like `PushRefs`, for a value from an upstream. It also leaves the refs that clients pushed.
    MirrorRefs {
        keys: Vec<RefKey>,
        value: RefValue,
        now: u64,
    },
    /// Sets or removes the unnamed pin of each ref that still has the given revision.
    PinRefs {
        refs: Vec<(RefKey, u64)>,
        pin: Option<Pin>,
    },
    /// Purges action results, with the log index as the purge's number.
    PurgeResults { results: ResultFilter },
}

impl Superseded {
    pub(crate) fn text_bytes(&self) -> usize {
        match self {
            Self::SetRefs { keys, .. }
            | Self::PushRefs { keys, .. }
            | Self::MirrorRefs { keys, .. } => keys.iter().map(RefKey::text_bytes).sum(),
            Self::PinRefs { refs, .. } => refs.iter().map(|(key, _)| key.text_bytes()).sum(),
            Self::PurgeResults { .. } => 0,
        }
    }
}

impl From<Superseded> for Command {
    fn from(command: Superseded) -> Self {
        Self::Superseded(command)
    }
}

// `Command::serialize` and `Command::deserialize` are the inherent functions that serde derives.

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Superseded(command) => command.serialize(serializer),
            command => Command::serialize(command, serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_enum("Command", &[], ByName)
    }
}

/// Decodes a variant as the enum that has its name.
struct ByName;

impl<'de> Visitor<'de> for ByName {
    type Value = Command;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a command")
    }

    fn visit_enum<A: EnumAccess<'de>>(self, data: A) -> Result<Command, A::Error> {
        let (name, fields) = data.variant::<String>()?;
        let is_superseded = Superseded::VARIANTS.contains(&&*name);
        let variant = EnumAccessDeserializer::new(Variant { name, fields });
        if is_superseded {
            Superseded::deserialize(variant).map(Command::from)
        } else {
            Command::deserialize(variant)
        }
    }
}

/// A variant whose name has been read already.
struct Variant<F> {
    name: String,
    fields: F,
}

impl<'de, F: VariantAccess<'de>> EnumAccess<'de> for Variant<F> {
    type Error = F::Error;
    type Variant = F;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, F), F::Error> {
        Ok((
            seed.deserialize(self.name.into_deserializer())?,
            self.fields,
        ))
    }
}
