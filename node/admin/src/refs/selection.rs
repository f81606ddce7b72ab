//! The refs that a request selects, and which of their pins the caller may see.

use std::sync::Arc;

use tonic::Status;
use weir_core::Error;
use weir_metadata::{
    Pin, PinId, Ref, RefKey, consensus::Consensus, refs::rows::row, releases::ReleaseReader,
};
use weir_proto::cluster::RefRow;

use super::{filter::Filter, pins::Actor};
use crate::to_status;

/// Number of releases that a brief row lists, in addition to those that the filter names.
const BRIEF_RELEASES: usize = 16;

pub(super) type PinReader = ReleaseReader<Arc<dyn Consensus>>;

/// The refs that match a filter, among those that an actor may see.
pub(crate) struct Selection {
    pub(crate) filter: Arc<Filter>,
    pub(crate) actor: Actor,
    pins: Arc<VisiblePins>,
}

/// Readers of the pins that the actor may see. Filters are applied only to these, or they would
/// reveal other pins.
struct VisiblePins {
    all: PinReader,
    /// Reader of the unexpired pins.
    active: PinReader,
    /// Reader of the pins that the filter names, if it names any.
    named: Option<PinReader>,
    is_brief: bool,
}

/// A ref that a selection has matched.
pub(crate) struct Selected {
    pub(crate) key: RefKey,
    /// The ref as it is stored, with the pins of all owners.
    pub(crate) found: Ref,
    /// Names of the retention rules that retain the ref, if they were requested.
    pub(crate) kept_by: Vec<String>,
    /// The names of the parts that contain sources, if the filter asks for those.
    pub(super) source_parts: Vec<String>,
    pins: Arc<VisiblePins>,
}

impl Selection {
    pub(super) fn new(consensus: &Arc<dyn Consensus>, filter: Filter, actor: Actor) -> Arc<Self> {
        let now = filter.now;
        let filter = Arc::new(filter);
        let by_name = Arc::clone(&filter);
        let is_named = move |id: &PinId, pin: &Pin| by_name.matches_pin(&id.name, &pin.note);
        let pins = Arc::new(VisiblePins {
            all: actor.pins_where(consensus, |_, _| true),
            active: actor.pins_where(consensus, move |_, pin| pin.holds_at(now)),
            named: filter
                .names_pin()
                .then(|| actor.pins_where(consensus, is_named)),
            is_brief: filter.is_brief,
        });
        Arc::new(Self {
            filter,
            actor,
            pins,
        })
    }

    /// Returns the ref if it meets all conditions except those that require reading a blob.
    pub(super) fn select(&self, key: &RefKey, found: &Ref) -> Result<Option<Selected>, Error> {
        let is_pinned = || {
            if self.actor.is_client() {
                self.pins.active.has_any(key, found)
            } else {
                Ok(found.is_pinned_at(self.filter.now))
            }
        };
        let matches = self.filter.matches(key, found)
            && self.actor.sees(key)
            && (self.filter.pinned.is_none() || self.filter.pinned == Some(is_pinned()?))
            && self
                .pins
                .named
                .as_ref()
                .map_or(Ok(true), |reader| reader.has_any(key, found))?;
        Ok(matches.then(|| Selected {
            key: key.clone(),
            found: found.clone(),
            kept_by: Vec::new(),
            source_parts: Vec::new(),
            pins: Arc::clone(&self.pins),
        }))
    }
}

impl Selected {
    /// Builds the ref's row with the pins that the actor may see. A row can be large, so build it
    /// only when it is sent.
    pub(crate) fn into_row(self) -> Result<RefRow, Status> {
        self.into_row_with(|_, _| true)
    }

    /// Builds the ref's row with only the visible pins for which `keep` returns `true`.
    pub(super) fn into_row_with(
        mut self,
        keep: impl Fn(&PinId, &Pin) -> bool,
    ) -> Result<RefRow, Status> {
        self.expand().map_err(to_status)?;
        self.found.retain_pins(keep);
        Ok(RefRow {
            kept_by: self.kept_by,
            source_parts: self.source_parts,
            ..row(self.key, self.found)
        })
    }

    fn expand(&mut self) -> Result<(), Error> {
        let Self {
            key, found, pins, ..
        } = self;
        if !pins.is_brief
            || found
                .releases
                .numbers()
                .iter()
                .nth(BRIEF_RELEASES)
                .is_none()
        {
            return pins.all.expand(key, found);
        }
        let mut named = found.clone();
        pins.active.expand_newest(key, found, BRIEF_RELEASES)?;
        if let Some(reader) = &pins.named {
            reader.expand(key, &mut named)?;
            named
                .pins()
                .for_each(|(id, pin)| found.set_pin(id.clone(), pin.clone()));
        }
        Ok(())
    }
}
