//! Pins, which protect a ref and all its blobs from change and removal until the last pin expires.
//!
//! Releases share most of their artifacts, so a ref has an independent pin for each name and owner.
//! The operators' unnamed pin is stored in the ref itself, which is called *inline*. All other pins
//! are stored as release records.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Ref, releases::Memberships};

/// Maximum length of a pin's name, in bytes. It fits a branch name and a commit hash.
pub const MAX_NAME_BYTES: usize = 128;

/// The maximum length of a pin's note, in bytes.
pub(crate) const MAX_NOTE_BYTES: usize = 256;

/// The expiry time and note of a pin.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pin {
    /// Unix time at which the pin expires, or `None` if it never does.
    #[serde(rename = "e", default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// A free-form note for people to read.
    #[serde(rename = "n")]
    pub note: String,
}

/// The name and owner that identify a pin on a ref. The default value is the operators' unnamed
/// pin.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinId {
    #[serde(rename = "n")]
    pub name: String,
    /// The identity of the client that set the pin, or empty for operators.
    #[serde(rename = "w", default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
}

/// A pin that is to be added to refs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewPin {
    pub id: PinId,
    pub pin: Pin,
    /// `true` to replace an existing pin with the same ID even if that one expires later.
    pub force: bool,
}

impl Pin {
    #[must_use]
    pub fn holds_at(&self, now: u64) -> bool {
        now < self.end()
    }

    /// Returns the Unix time at which the pin expires, or `u64::MAX` if it never does.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.until.unwrap_or(u64::MAX)
    }

    /// Fails with the reason if the note is too long.
    pub fn check(&self) -> Result<(), String> {
        check_length("note", &self.note, MAX_NOTE_BYTES)
    }
}

impl PinId {
    /// Returns `true` for the operators' unnamed pin.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.name.is_empty() && self.owner.is_empty()
    }
}

impl NewPin {
    /// Fails with the reason if the name or the note is too long.
    pub fn check(&self) -> Result<(), String> {
        check_length("name", &self.id.name, MAX_NAME_BYTES)?;
        self.pin.check()
    }
}

impl Ref {
    /// Returns the inline pins, including expired ones, ordered by ID.
    pub fn pins(&self) -> impl Iterator<Item = (&PinId, &Pin)> {
        self.pins.iter()
    }

    /// Returns the inline pins that have a name or an owner.
    pub fn named_pins(&self) -> impl Iterator<Item = (&PinId, &Pin)> {
        self.pins().filter(|(id, _)| !id.is_default())
    }

    /// Returns `true` if the ref has any pin, even an expired one.
    #[must_use]
    pub fn has_pins(&self) -> bool {
        !self.pins.is_empty() || !self.releases.is_empty()
    }

    #[must_use]
    pub fn is_pinned_at(&self, now: u64) -> bool {
        self.pinned_until().is_some_and(|end| now < end)
    }

    /// Returns the latest [`Pin::end`] of the ref's inline pins and releases, if it has any.
    #[must_use]
    pub fn pinned_until(&self) -> Option<u64> {
        self.longest_pin()
            .map(Pin::end)
            .max(self.releases.last_end())
    }

    /// Returns a copy of the ref without pins or release memberships.
    #[must_use]
    pub fn without_pins(&self) -> Self {
        let Self {
            value,
            revision,
            pins: _,
            pinned: _,
            without,
            archive,
            releases: _,
            flags,
            first_push,
        } = self;
        Self {
            value: value.clone(),
            revision: *revision,
            pins: BTreeMap::new(),
            pinned: 0,
            without: *without,
            archive: *archive,
            releases: Memberships::default(),
            flags: *flags,
            first_push: first_push.clone(),
        }
    }

    /// Returns the inline pin that expires last.
    #[must_use]
    pub fn longest_pin(&self) -> Option<&Pin> {
        self.pins().map(|(_, pin)| pin).max_by_key(|pin| pin.end())
    }

    #[must_use]
    pub fn pin_by_id(&self, id: &PinId) -> Option<&Pin> {
        self.pins.get(id)
    }

    /// Returns `true` if the ref has an inline pin with this ID that lasts at least as long as
    /// `pin`.
    #[must_use]
    pub fn covers(&self, id: &PinId, pin: &Pin) -> bool {
        self.pin_by_id(id)
            .is_some_and(|held| held.end() >= pin.end())
    }

    /// Removes the inline pins for which `keep` is `false`.
    pub fn retain_pins(&mut self, keep: impl Fn(&PinId, &Pin) -> bool) {
        self.pins.retain(|id, pin| keep(id, pin));
    }

    /// Sets an inline pin in place of any existing pin with the same ID.
    pub fn set_pin(&mut self, id: PinId, pin: Pin) {
        self.pins.insert(id, pin);
    }

    /// Drops the pins that have expired at `now`, and adds a pin.
    /// Without `force`, an existing pin with the same ID is never shortened and its note is never
    /// erased.
    pub(super) fn add_pin(&mut self, new: &NewPin, now: u64) {
        self.retain_pins(|_, pin| pin.holds_at(now));
        let mut pin = new.pin.clone();
        if let Some(held) = self.pin_by_id(&new.id).filter(|_| !new.force) {
            if held.end() > pin.end() {
                return;
            }
            if pin.note.is_empty() {
                pin.note.clone_from(&held.note);
            }
        }
        self.set_pin(new.id.clone(), pin);
    }
}

fn check_length(what: &str, text: &str, limit: usize) -> Result<(), String> {
    match text.len() {
        bytes if bytes > limit => Err(format!("a {what} of {bytes} bytes is longer than {limit}")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
