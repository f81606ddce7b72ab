//! Events that start a repair round before its interval has elapsed: new views, offers, reports of
//! missing copies, and explicit requests.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, sleep_until},
};
use weir_core::{Digest, Epoch, NodeId, Slot};
use weir_metadata::placement::view::View;

/// Delay between an offer or a report of a missing copy and the round, so that one round handles
/// many of them.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// Everything that can start a round.
pub(super) struct Triggers {
    pub(super) view: watch::Receiver<Arc<View>>,
    pub(super) offers: mpsc::Receiver<Digest>,
    /// Slots in which a read or write found a blob missing on this node.
    pub(super) missing_slots: mpsc::Receiver<Slot>,
    pub(super) woken: Arc<Notify>,
    /// Key of the view that the last round used.
    last_view: Option<ViewKey>,
}

/// Reasons for a round.
#[derive(Default)]
pub(super) struct Wakeup {
    /// Slots in which this node is known to be missing a blob.
    pub(super) urgent: BTreeSet<Slot>,
    /// `true` if a full round was requested.
    pub(super) woken: bool,
}

/// The parts of a view that matter to repair. Changed addresses and other nodes' handoff marks do
/// not start a round, because the marks arrive one by one after each new epoch.
#[derive(PartialEq)]
struct ViewKey {
    epoch: Epoch,
    /// Number of live epochs. When older ones end, the copies that were retained for them can be
    /// dropped.
    live_epochs: usize,
    members: BTreeSet<NodeId>,
}

impl Triggers {
    pub(super) fn new(
        view: watch::Receiver<Arc<View>>,
        offers: mpsc::Receiver<Digest>,
        missing_slots: mpsc::Receiver<Slot>,
        woken: Arc<Notify>,
    ) -> Self {
        Self {
            view,
            offers,
            missing_slots,
            woken,
            last_view: None,
        }
    }

    /// Returns the view for the next round.
    pub(super) fn current_view(&mut self) -> Arc<View> {
        let view = self.view.borrow_and_update().clone();
        self.last_view = Some(view_key(&view));
        view
    }

    /// Waits until an event starts the next round, or the timeout elapses. Returns `None` if the
    /// view's sender was dropped, which means that the node is stopping.
    pub(super) async fn wait(&mut self, timeout: Duration) -> Option<Wakeup> {
        let mut until = Instant::now() + timeout;
        let mut wakeup = Wakeup::default();
        let mut offers_open = true;
        let mut missing_slots_open = true;
        loop {
            let soon = Instant::now() + BATCH_DELAY;
            tokio::select! {
                () = sleep_until(until) => return Some(wakeup),
                () = self.woken.notified() => {
                    wakeup.woken = true;
                    return Some(wakeup);
                }
                changed = self.view.changed() => {
                    changed.ok()?;
                    let now = view_key(&self.view.borrow_and_update());
                    if self.last_view.as_ref() != Some(&now) {
                        return Some(wakeup);
                    }
                }
                offer = self.offers.recv(), if offers_open => match offer {
                    Some(digest) => {
                        until = until.min(soon);
                        wakeup.urgent.insert(digest.slot());
                    }
                    None => offers_open = false,
                },
                slot = self.missing_slots.recv(), if missing_slots_open => match slot {
                    Some(slot) => {
                        until = until.min(soon);
                        wakeup.urgent.insert(slot);
                    }
                    None => missing_slots_open = false,
                },
            }
        }
    }
}

fn view_key(view: &View) -> ViewKey {
    ViewKey {
        epoch: view.epoch(),
        live_epochs: view.placements().len(),
        members: view.state().members.keys().copied().collect(),
    }
}
