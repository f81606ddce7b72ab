//! Adds and removes pins, for operators and for clients that may push.
//!
//! A ref is pinned only after all its blobs were found in the archive, or found on the nodes and
//! marked for retention. Outcomes are read from the applied state, so they report what happened and
//! not what was proposed.

mod actor;
mod add;
mod copy;
mod quota;
mod service;
mod summary;

use std::{collections::BTreeMap, sync::Arc};

use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use tonic::Status;
use weir_core::{
    blocking::in_place,
    types::{glob::Glob, printable::printable, units::display::time_text},
};
use weir_metadata::{
    Command, NewPin, Pin, PinId, Ref, pins::MAX_NAME_BYTES, refs::rows::named_pin,
};
use weir_proto::cluster::{AddPinRequest, PinOutcome, RefFilter, RemovePinsRequest};
use weir_replication::retention::rules::PINS;

pub(crate) use self::{
    actor::{Actor, MAX_CONCURRENT_CLIENT_CALLS},
    service::{PinsService, admit},
};
use crate::{
    history::owners::OwnerPattern,
    refs::{REF_BATCH_SIZE, Refs, Selected, Selection, selection::PinReader},
    to_status,
};

/// Number of refs whose closures are read or marked concurrently.
const CLOSURE_BATCH_SIZE: usize = 8;

/// Maximum number of refs that a client may pin with one call. This is ten times a large release,
/// but too few for a mistaken filter to pin a whole cache.
pub(crate) const MAX_CLIENT_REFS: usize = 20_000;

/// Maximum length of a pattern for the names or owners of pins. The limit exists because the
/// pattern is logged.
const MAX_PATTERN_BYTES: usize = 8 * MAX_NAME_BYTES;

/// Stream of the outcomes of a pin change. The work is lazy: nothing happens before the stream is
/// polled, or after it is dropped.
pub(crate) type Outcomes = BoxStream<'static, Result<PinOutcome, Status>>;

enum Change {
    Add { new: NewPin, allows_failures: bool },
    Remove(Arc<Removal>),
}

struct Removal {
    /// Reader of the pins that are to be removed.
    pins: PinReader,
    is_preview: bool,
}

impl Removal {
    /// Returns the ref with only the pins that are to be removed.
    fn of(&self, one: &Selected) -> Result<Ref, Status> {
        let mut found = one.found.clone();
        self.pins.expand(&one.key, &mut found).map_err(to_status)?;
        Ok(found)
    }
}

impl Refs {
    pub(crate) async fn add_pin(
        self: &Arc<Self>,
        request: AddPinRequest,
        actor: Actor,
    ) -> Result<Outcomes, Status> {
        let new = NewPin {
            id: PinId {
                name: request.name,
                owner: actor.owner(),
            },
            pin: Pin {
                until: (request.until > 0).then_some(request.until),
                note: request.note,
            },
            force: request.force,
        };
        check(&new, self.cluster.now()).map_err(Status::invalid_argument)?;

        if self.monitor.has_build_reserve() {
            self.monitor.poll_members().await;
        }
        let allows_failures =
            request.allow_failed || request.filter.as_ref().is_some_and(|filter| filter.failed);
        self.change_pins(
            request.filter,
            actor,
            Change::Add {
                new,
                allows_failures,
            },
        )
        .await
    }

    pub(crate) async fn remove_pins(
        self: &Arc<Self>,
        request: RemovePinsRequest,
        actor: Actor,
        is_preview: bool,
    ) -> Result<Outcomes, Status> {
        if request.name.len().max(request.owner.len()) > MAX_PATTERN_BYTES {
            return Err(Status::invalid_argument(format!(
                "the name or the owner is longer than {MAX_PATTERN_BYTES} bytes"
            )));
        }
        // A client's selection contains only its own pins.
        let is_any_owner = actor.is_client() || !request.name.is_empty();
        let owner = match request.owner {
            owner if owner.is_empty() && is_any_owner => "*".to_owned(),
            owner => owner,
        };
        let owner = OwnerPattern::resolve(&*self.cluster.consensus, &owner).await;
        let name = Glob::new(request.name);
        let owner = owner.map_err(to_status)?;
        let is_selected = move |id: &PinId, _: &Pin| name.fits(&id.name) && owner.fits(&id.owner);
        let removal = Removal {
            pins: actor.pins_where(&self.cluster.consensus, is_selected),
            is_preview,
        };
        self.change_pins(request.filter, actor, Change::Remove(Arc::new(removal)))
            .await
    }

    async fn change_pins(
        self: &Arc<Self>,
        filter: Option<RefFilter>,
        actor: Actor,
        change: Change,
    ) -> Result<Outcomes, Status> {
        let mut filter = filter.unwrap_or_default();
        filter.stale = false;
        let judged = filter.judged;
        let is_limited = actor.is_client() && matches!(change, Change::Add { .. });
        let selection = match change {
            Change::Add { .. } => self.release_selection(filter, actor).await?,
            Change::Remove(_) => self.selection(filter, actor).await?,
        };
        let admin = Arc::clone(self);
        let selected = Arc::clone(&selection);
        let checked = async move {
            let limit = is_limited.then_some(MAX_CLIENT_REFS);
            admin.check_selection(&selected, limit).await?;
            if is_limited {
                admin.check_pin_quota(&selected).await?;
            }
            Ok::<_, Status>(admin.pages(&selected, judged))
        };
        let context = Arc::new((Arc::clone(self), selection, change));
        let pages = stream::once(checked).try_flatten().and_then(move |page| {
            let context = Arc::clone(&context);
            async move {
                let (admin, selection, change) = &*context;
                match change {
                    Change::Add {
                        new,
                        allows_failures,
                    } => admin.pin_page(page, new, *allows_failures, selection).await,
                    Change::Remove(removal) => admin.unpin_page(page, removal, selection).await,
                }
            }
        });
        Ok(pages.try_flatten().boxed())
    }

    async fn unpin_page(
        &self,
        page: Vec<Selected>,
        removal: &Arc<Removal>,
        selection: &Selection,
    ) -> Result<Outcomes, Status> {
        // Store indices into the page rather than keys, because with a pattern each ref can lose
        // thousands of pins.
        let mut by_pin = BTreeMap::<PinId, Vec<u32>>::new();
        for (place, one) in (0..).zip(&page) {
            for (id, _) in removal.of(one)?.pins() {
                by_pin.entry(id.clone()).or_default().push(place);
            }
        }
        for (id, places) in by_pin.iter().filter(|_| !removal.is_preview) {
            for places in places.chunks(REF_BATCH_SIZE) {
                let refs = places.iter().map(|place| &page[*place as usize]);
                let refs = refs
                    .map(|one| (one.key.clone(), one.found.revision))
                    .collect();
                self.cluster
                    .propose(Command::RemovePin {
                        refs,
                        id: id.clone(),
                    })
                    .await?;
            }
        }
        let state = self.cluster.consensus.state().borrow().clone();
        let may_request =
            !selection.actor.is_client() || state.allows_pass_request(self.cluster.now());
        if may_request && !by_pin.is_empty() && !removal.is_preview {
            // Request a retention pass, to release the blobs before the next daily pass.
            self.cluster.propose(Command::RequestPass).await?;
        }
        let applied = page.iter().map(|one| self.cluster.applied(&one.key));
        let applied = in_place(|| applied.collect::<Result<Vec<_>, _>>())?;
        let removal = Arc::clone(removal);
        let now = selection.filter.now;
        let outcomes = page.into_iter().zip(applied).map(move |(one, after)| {
            // The reader still has the releases cached that have been deleted by now.
            let removed = removal
                .of(&one)?
                .pins()
                .map(|(id, pin)| named_pin(id, pin))
                .collect();
            let after = after.unwrap_or_else(|| one.found.without_pins());
            let mut row =
                updated(one, after, now).into_row_with(|id, _| !by_pin.contains_key(id))?;
            if removal.is_preview
                && row
                    .pin
                    .as_ref()
                    .is_none_or(|pin| (1..=now).contains(&pin.until))
            {
                row.kept_by.retain(|rule| rule != PINS);
            }
            Ok(PinOutcome {
                row: Some(row),
                removed,
                ..PinOutcome::default()
            })
        });
        Ok(stream::iter(outcomes).boxed())
    }
}

/// Validates a new pin. Fails if the pin would protect nothing, or if its name could not be used to
/// select it later.
fn check(new: &NewPin, now: u64) -> Result<(), String> {
    new.check()?;
    let name = &new.id.name;
    if name.contains('*') || name.trim() != name || printable(name) != **name {
        return Err(format!(
            "{name:?} is not a valid name of a pin: it has a *, a control character, or a space \
             at either end"
        ));
    }
    if new.pin.holds_at(now) {
        Ok(())
    } else {
        Err(format!(
            "the pin's end {} is in the past: the cluster's time is {}",
            time_text(new.pin.end()),
            time_text(now)
        ))
    }
}

/// Returns a selected ref, updated to its state after the pin change.
fn updated(mut one: Selected, mut after: Ref, now: u64) -> Selected {
    one.kept_by.retain(|rule| rule != PINS);
    if after.is_pinned_at(now) {
        one.kept_by.push(PINS.into());
    }
    if after.revision == one.found.revision {
        after.flags |= one.found.flags;
    }
    one.found = after;
    one
}
