//! Matches the owners of pins with the same identity patterns that access rules use.

use std::collections::BTreeSet;

use weir_core::Error;
use weir_metadata::{
    consensus::Consensus,
    history::{
        Event, Lane,
        reader::{Cursor, HistoryReader},
    },
    identity::{IdentityPattern, displayed},
};

/// An identity pattern for the owners of pins. A pin stores only the display name of its owner, so
/// that it outlasts the renewal of a certificate. The owner's aliases are therefore taken from the
/// history of its pins.
#[derive(Clone)]
pub(crate) struct OwnerPattern {
    pattern: IdentityPattern,
    by_alias: BTreeSet<String>,
}

impl OwnerPattern {
    pub(crate) async fn resolve(consensus: &dyn Consensus, text: &str) -> Result<Self, Error> {
        let pattern = IdentityPattern::new(text);
        let mut by_alias = BTreeSet::new();
        // Only a pattern of the form `KIND:NAME` can match aliases. Many jobs and runners share one
        // owner, so those select none.
        if text
            .split_once(':')
            .is_some_and(|(kind, _)| !["job", "runner"].contains(&kind))
        {
            consensus.opened().await?;
            consensus.barrier().await?;
            let cursor: Cursor = Lane::ALL.map(|lane| {
                if lane == Lane::ClientPins {
                    0
                } else {
                    u64::MAX
                }
            });
            let mut entries = HistoryReader::new(consensus, cursor)?;
            while let Some((_, entry)) = entries.next().await? {
                if matches!(entry.event, Event::Pins { .. }) && pattern.matches(entry.by()) {
                    by_alias.insert(displayed(entry.by()).to_owned());
                }
            }
        }
        Ok(Self { pattern, by_alias })
    }

    pub(crate) fn fits(&self, owner: &str) -> bool {
        self.pattern.matches(owner) || self.by_alias.contains(owner)
    }
}
