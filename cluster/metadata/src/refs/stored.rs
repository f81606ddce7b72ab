//! The encoding of a [`Ref`], which has a field of its own for the unnamed pin.

use std::{borrow::Cow, collections::BTreeMap};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{FirstPush, Ref, RefFlags, RefValue, manifest::ArtifactParts};
use crate::{Pin, PinId, archive::ArchiveId, is_zero, releases::Memberships};

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored<'a> {
    #[serde(rename = "v")]
    value: Cow<'a, RefValue>,
    #[serde(rename = "r")]
    revision: u64,
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    unnamed_pin: Option<Cow<'a, Pin>>,
    #[serde(rename = "s", default, skip_serializing_if = "BTreeMap::is_empty")]
    named_pins: BTreeMap<PinId, Pin>,
    #[serde(rename = "k", default, skip_serializing_if = "is_zero")]
    pinned: u64,
    #[serde(rename = "o", default, skip_serializing_if = "ArtifactParts::is_empty")]
    without: ArtifactParts,
    #[serde(rename = "a", default, skip_serializing_if = "Option::is_none")]
    archive: Option<ArchiveId>,
    #[serde(rename = "m", default, skip_serializing_if = "Memberships::is_empty")]
    releases: Cow<'a, Memberships>,
    #[serde(rename = "f", default, skip_serializing_if = "RefFlags::is_empty")]
    flags: RefFlags,
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    first_push: Option<Cow<'a, FirstPush>>,
}

impl Serialize for Ref {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let named_pins = self.named_pins().map(|(id, pin)| (id.clone(), pin.clone()));
        let stored = Stored {
            value: Cow::Borrowed(&self.value),
            revision: self.revision,
            unnamed_pin: self.pin_by_id(&PinId::default()).map(Cow::Borrowed),
            named_pins: named_pins.collect(),
            pinned: self.pinned,
            without: self.without,
            archive: self.archive,
            releases: Cow::Borrowed(&self.releases),
            flags: self.flags,
            first_push: self.first_push.as_ref().map(Cow::Borrowed),
        };
        stored.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Ref {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = Stored::deserialize(deserializer)?;
        let mut pins = stored.named_pins;
        pins.extend(
            stored
                .unnamed_pin
                .map(|pin| (PinId::default(), pin.into_owned())),
        );
        Ok(Self {
            value: stored.value.into_owned(),
            revision: stored.revision,
            pins,
            pinned: stored.pinned,
            without: stored.without,
            archive: stored.archive,
            releases: stored.releases.into_owned(),
            flags: stored.flags,
            first_push: stored.first_push.map(Cow::into_owned),
        })
    }
}
